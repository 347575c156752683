"""Where an app without a broker's URL creates its file, and who can read the files of a store."""

from __future__ import annotations

import os
import re
import stat
from contextlib import closing
from pathlib import Path

import pytest

from celeriac import Celeriac
from support.processes import run_python
from support.workers import Site

pytestmark = pytest.mark.slow

APP = """
import os, celeriac
app = celeriac.Celeriac("shop")

@app.task(name="add")
def add():
    return 3

if __name__ == "__main__":
    add.delay()
"""
WITHOUT_URL = APP.replace('"shop"', '"shop", broker=os.environ.get("QUEUE_URL")')
SUBCLASS = "import celeriac\nclass App(celeriac.Celeriac):\n    def __init__(self, name): super().__init__(name)"
SEND = ("-c", "import shop; shop.add.delay()")
SEND_FROM_PACKAGE = ("-c", "import shop.tasks; shop.tasks.add.delay()")


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def run(root: Path, folder: str, *arguments: str, **variables: str):
    (root / folder).mkdir(exist_ok=True)
    paths = os.pathsep.join([str(root), str(root / "src"), str(root / "library"), os.environ.get("PYTHONPATH", "")])
    return run_python(
        arguments, cwd=root / folder, env={**os.environ, "PYTHONPATH": paths.rstrip(os.pathsep), **variables}
    )


def databases(root: Path) -> list[str]:
    return sorted(path.parent.relative_to(root).as_posix() for path in root.rglob("celeriac.db"))


@pytest.mark.parametrize(
    ("files", "arguments"),
    [
        pytest.param({"shop.py": APP}, SEND, id="module"),
        pytest.param({"shop.py": APP}, ("{root}/shop.py",), id="script"),
        pytest.param({"shop/__init__.py": APP}, SEND, id="package"),
        pytest.param({"shop/tasks.py": APP}, SEND_FROM_PACKAGE, id="namespace package"),
        pytest.param({"shop/__init__.py": "", "shop/tasks.py": APP}, ("-m", "shop.tasks"), id="python -m"),
        pytest.param({"shop/__init__.py": "", "shop/tasks.py": APP}, ("{root}/shop/tasks.py",), id="script in package"),
        pytest.param({"src/shop/__init__.py": "", "src/shop/tasks.py": APP}, SEND_FROM_PACKAGE, id="src"),
        pytest.param(
            {"library/base.py": SUBCLASS, "shop.py": APP.replace("celeriac.Celeriac", "__import__('base').App")},
            SEND,
            id="subclass",
        ),
    ],
)
def test_a_new_file_is_created_only_at_the_top_of_the_project(tmp_path, files, arguments):
    write(tmp_path, files)
    arguments = [each.format(root=tmp_path) for each in arguments]

    refused = run(tmp_path, "elsewhere", *arguments)
    assert f"Start this process in {tmp_path.resolve()}, or set broker_url" in refused.stderr
    assert list((tmp_path / "elsewhere").iterdir()) == []

    sent = run(tmp_path, ".", *arguments)
    assert (sent.returncode, sent.stderr, databases(tmp_path)) == (0, "", ["."])


def test_an_app_without_a_source_file_creates_its_file_anywhere(tmp_path):
    assert run(tmp_path, "notebooks", "-c", APP).stderr == ""
    assert databases(tmp_path) == ["notebooks"]


def test_a_file_in_the_working_directory_is_always_used_and_no_other(tmp_path):
    write(tmp_path, {"shop.py": APP, "celeriac.db": "", "data/celeriac.db": ""})
    assert run(tmp_path, "data", *SEND).stderr == ""
    assert "BrokerMisconfigured" in run(tmp_path, "staging", *SEND).stderr
    assert (tmp_path / "celeriac.db").stat().st_size == 0 < (tmp_path / "data/celeriac.db").stat().st_size


@pytest.mark.parametrize(("first", "second"), [(".", "src"), ("src", ".")])
def test_a_project_gets_no_file_both_in_src_and_above_it(tmp_path, first, second):
    write(tmp_path, {"src/shop.py": APP})
    assert run(tmp_path, first, *SEND).stderr == ""
    assert f"Start this process in {(tmp_path / first).resolve()}," in run(tmp_path, second, *SEND).stderr


def test_both_urls_in_the_refusal_work_when_they_are_copied(tmp_path):
    root = tmp_path / "100%25#"
    write(root, {"shop.py": APP})
    urls = re.findall(r"to (sqlite:\S+) for", run(root, "elsewhere", *SEND).stderr)
    for url, expected in zip(urls, (["."], [".", "elsewhere"]), strict=True):
        assert run(root, "elsewhere", *SEND, CELERY_BROKER_URL=url).stderr == ""
        assert databases(root) == expected


@pytest.mark.parametrize(
    "arguments",
    [
        ("-c", "import shop; shop.app.AsyncResult('7').state"),
        ("-c", "import shop; shop.app.schedules.add('nightly', 'add', 3600)"),
        ("-c", "import shop; shop.app.control.revoke('7')"),
        ("-m", "celeriac", "-A", "shop", "beat"),
    ],
    ids=["result", "schedule", "revoke", "beat"],
)
def test_nothing_else_creates_a_file_that_a_send_would_then_use(tmp_path, arguments):
    write(tmp_path, {"shop.py": APP})
    assert "has no celeriac.db" in " ".join(run(tmp_path, "elsewhere", *arguments).stderr.split())
    assert databases(tmp_path) == []


@pytest.mark.parametrize(
    ("source", "folder", "cause"),
    [(APP, "elsewhere", "has no celeriac.db"), (WITHOUT_URL, ".", "broker=None")],
    ids=["folder", "doubt"],
)
def test_a_worker_is_refused_as_a_send_is_and_doctor_says_so_but_tests_run(tmp_path, source, folder, cause):
    write(tmp_path, {"shop.py": source})
    worker = run(tmp_path, folder, "-m", "celeriac", "-A", "shop", "worker")
    assert worker.returncode == 78
    assert cause in " ".join(worker.stderr.split())
    assert cause in run(tmp_path, folder, "-c", "import shop; shop.app.Worker().start()").stderr

    doctor = run(tmp_path, folder, "-m", "celeriac", "-A", "shop", "doctor")
    assert re.search(f"a worker would not start: .*{cause}", " ".join(doctor.stdout.split()))

    tests = """
import celeriac, celeriac.testing, shop
with celeriac.testing.Sandbox(shop.app):
    assert shop.add.delay().get() == 3
shop.app.conf.task_always_eager = True
assert shop.add.delay().get() == shop.add.apply().get() == 3
assert celeriac.group(shop.add.s(), shop.add.s()).delay().get() == [3, 3]
"""
    assert run(tmp_path, folder, "-c", tests).stderr == ""
    assert databases(tmp_path) == []


def test_a_send_of_a_program_that_has_created_no_app_is_refused(tmp_path):
    sent = run(tmp_path, ".", "-c", "import celeriac; celeriac.signature('add').delay()")
    assert "BrokerMisconfigured: no broker is set: this process has created no app" in sent.stderr


@pytest.mark.posix("it has no file modes")
@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o640), (0o000, 0o660)])
def test_the_files_of_a_store_give_no_rights_to_others(tmp_path, umask, mode):
    write(tmp_path, {"shop.py": APP})
    earlier_umask = os.umask(umask)
    try:
        with closing(Site(tmp_path, "shop")) as site:
            site.start_worker("-c", "1", new_interpreter=True)
            with Celeriac(
                broker="memory://", backend=f"db+sqlite:///{tmp_path}/results.db", set_as_current=False
            ) as app:
                app.AsyncResult("7").forget()
            modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.glob("*.db*")}
    finally:
        os.umask(earlier_umask)

    assert {"results.db", *(f"celeriac.db{end}" for end in ("", "-wal", "-shm", "-lock", "-nodes"))} <= modes.keys()
    assert set(modes.values()) == {mode}


def test_an_installed_package_is_told_to_name_a_file_outside_its_installation(tmp_path):
    write(tmp_path, {"site-packages/shop/__init__.py": APP})
    installed = {"PYTHONPATH": str(tmp_path / "site-packages")}
    error = run(tmp_path, "service", *SEND, **installed).stderr.splitlines()[-1]
    assert "site-packages" not in error

    for folder in ("service", "cron"):
        sent = run(tmp_path, folder, *SEND, **installed, CELERY_BROKER_URL=error.partition("such as ")[2])
        assert (sent.returncode, sent.stderr) == (0, "")
    assert databases(tmp_path) == ["service"]
