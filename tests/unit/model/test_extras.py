"""The advice for a missing extra follows from how Celeriac was installed."""

import json
import shlex
import subprocess
import sys

import pytest

from celeriac.model.extras import install_advice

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
    words = shlex.split(install_advice("web"))
    assert words[words.index(sys.executable) :] in (
        [sys.executable, *installer, *(word.replace("HERE", str(here)) for word in expected)]
        for installer in (["-m", "pip", "install"], [])  # uv names the interpreter last
    )


def test_without_an_installation_the_advice_is_to_install_from_a_clone(monkeypatch):
    monkeypatch.setattr(sys, "path", [])
    assert install_advice("web").endswith(' ".[web]"  # in your clone of Celeriac')


@pytest.mark.posix("expects a POSIX shell and POSIX paths")
@pytest.mark.parametrize(("scheme", "extra"), [("postgresql", "postgresql"), ("sqla+mariadb+pymysql", "mysql")])
def test_a_sql_broker_names_the_extra_that_has_its_driver(scheme, extra, tmp_path):
    program = "import sys; sys.modules['sqlalchemy'] = None; from celeriac.cli import main; main()"
    command = [sys.executable, "-c", program, "-b", f"{scheme}://nobody.invalid/shop", "queues"]
    last = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stderr.splitlines()[-1]
    assert last.startswith("Next:  To install it, run: ")
    assert last.endswith(f'[{extra}]"')
