"""The advice for a missing extra follows from how Celeriac was installed."""

import json
import shlex
import subprocess
import sys

import pytest

from celeriac.model.extras import install_advice

GIT = {"url": "https://code.example/c.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}


@pytest.mark.parametrize(
    ("origin", "expected"),
    [
        (None, ["celeriac[web]"]),
        ({"url": "HERE", "dir_info": {}}, ["HERE[web]"]),
        ({"url": "HERE", "dir_info": {"editable": True}}, ["-e", "HERE[web]"]),
        ({"url": "HERE/deleted.whl", "archive_info": {}}, ["celeriac[web]"]),
        ({"url": "https://code.example/c.whl", "archive_info": {}}, ["celeriac[web] @ https://code.example/c.whl"]),
        ({**GIT, "subdirectory": "c"}, ["celeriac[web] @ git+https://code.example/c.git@abc#subdirectory=c"]),
    ],
)
def test_the_advice_names_the_source_of_the_installation(origin, expected, tmp_path, monkeypatch):
    here = tmp_path / "with space"
    (info := here / "celeriac-1.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Name: celeriac\nVersion: 1\n")
    if origin is not None:
        (info / "direct_url.json").write_text(json.dumps(origin).replace("HERE", here.as_uri()))
    monkeypatch.syspath_prepend(here)
    words = shlex.split(install_advice("web"))
    assert sys.executable in words
    assert words[-len(expected) :] == [word.replace("HERE", str(here)) for word in expected]


@pytest.mark.parametrize(("scheme", "extra"), [("postgresql", "postgresql"), ("sqla+mariadb+pymysql", "mysql")])
def test_a_sql_broker_names_the_extra_that_has_its_driver(scheme, extra, tmp_path):
    program = "import sys; sys.modules['sqlalchemy'] = None; from celeriac.cli import main; main()"
    command = [sys.executable, "-c", program, "-b", f"{scheme}://nobody.invalid/shop", "queues"]
    last = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stderr.splitlines()[-1]
    assert last.startswith("Next:  To install it, run: ")
    assert last.endswith(f"[{extra}]'")
