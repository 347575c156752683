"""The advice for a missing extra follows from how Celeriac was installed."""

import json
import pickle
import shlex
import subprocess
import sys

import pytest

from celeriac._core.model.advice.extras import install_command
from celeriac.cli.failure import to_command_error
from celeriac.exceptions import ImproperlyConfigured, MissingDependency

GIT = {"url": "https://code.example/c.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}
METADATA = """Name: celeriac
Version: 1
Requires-Dist: click>=8
Requires-Dist: starlette>=1; extra == 'web'
Requires-Dist: uvicorn[standard]; (python_version < '4') and extra == 'web'
Requires-Dist: other; extra == 'webhooks'
"""


@pytest.mark.posix("expects a POSIX shell and POSIX paths")
@pytest.mark.parametrize(
    ("origin", "expected"),
    [
        (None, ["starlette>=1", "uvicorn[standard]"]),
        ({"url": "HERE", "dir_info": {}}, ["HERE[web]"]),
        ({"url": "HERE", "dir_info": {"editable": True}}, ["-e", "HERE[web]"]),
        ({"url": "HERE/deleted.whl", "archive_info": {}}, ["starlette>=1", "uvicorn[standard]"]),
        ({"url": "https://code.example/c.whl", "archive_info": {}}, ["celeriac[web] @ https://code.example/c.whl"]),
        ({**GIT, "subdirectory": "c"}, ["celeriac[web] @ git+https://code.example/c.git@abc#subdirectory=c"]),
    ],
)
def test_the_advice_names_the_source_of_the_installation(origin, expected, tmp_path, monkeypatch):
    here = tmp_path / "with space"
    (info := here / "celeriac-1.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text(METADATA)
    if origin is not None:
        (info / "direct_url.json").write_text(json.dumps(origin).replace("HERE", here.as_uri()))
    monkeypatch.syspath_prepend(here)
    words = shlex.split(install_command("web"))
    assert words[words.index(sys.executable) :] in (
        [sys.executable, *installer, *(word.replace("HERE", str(here)) for word in expected)]
        for installer in (["-m", "pip", "install"], [])  # uv names the interpreter last
    )


def test_without_an_installation_the_advice_is_to_install_from_a_clone(monkeypatch):
    monkeypatch.setattr(sys, "path", [])
    assert install_command("web").endswith(' ".[web]"  # in your clone of Celeriac')


@pytest.mark.slow
@pytest.mark.posix("expects a POSIX shell and POSIX paths")
@pytest.mark.parametrize(("scheme", "extra"), [("postgresql", "postgresql"), ("sqla+mariadb+pymysql", "mysql")])
def test_a_sql_broker_names_the_extra_that_has_its_driver(scheme, extra, tmp_path):
    program = "import sys; sys.modules['sqlalchemy'] = None; from celeriac.cli import main; main()"
    command = [sys.executable, "-c", program, "-b", f"{scheme}://nobody.invalid/shop", "queues"]
    last = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stderr.splitlines()[-1]
    assert last.startswith("Next:  To install it, run: ")
    assert last.endswith(f'[{extra}]"')


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "arguments", "extra", "exit_code"),
    [
        ("yaml", ["call", "add", "--serializer", "yaml"], "yaml", 65),
        ("starlette", ["console"], "web", 78),
    ],
)
def test_the_next_step_for_a_missing_package_is_to_install_it(package, arguments, extra, exit_code, tmp_path):
    program = f"import sys; sys.modules[{package!r}] = None; from celeriac.cli import main; sys.exit(main())"
    command = [sys.executable, "-c", program, "-b", "sqlite:///tasks.db", *arguments]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert process.stderr.endswith(f"Next:  To install it, run: {install_command(extra)}\n")
    assert process.stderr.count("run: ") == 1
    assert process.returncode == exit_code


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "package"),
    [
        ("celeriac.console.django", "starlette"),
        ("celeriac.console", "starlette"),
        ("celeriac.web.asgi", "starlette"),
        ("celeriac.web.gateway", "starlette"),
        ("celeriac.web.webhooks", "httpx"),
    ],
)
def test_importing_a_module_without_its_extra_names_the_install_command(module, package, tmp_path):
    command = [sys.executable, "-c", f"import sys; sys.modules[{package!r}] = None; import {module}"]
    last = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stderr.splitlines()[-1]
    assert last.startswith("ModuleNotFoundError: ")
    assert last.endswith(f" needs the package {package}; run: {install_command('web')}")


def test_an_error_that_only_quotes_an_install_command_is_not_a_missing_package():
    error = ImproperlyConfigured("unknown queue a; run: python -m pip install b")
    assert to_command_error(error).hint.startswith("Correct the setting")


def test_a_missing_dependency_can_be_pickled():
    error = pickle.loads(pickle.dumps(MissingDependency("a needs b", "pip install b")))
    assert str(error) == "a needs b; run: pip install b"
