"""Each name of Celery 5.7 is provided with Celery's behaviour, or refused with advice."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from shim.test_names import say
from support.paths import ROOT, celery_python
from support.waiting import SCALE

pytestmark = pytest.mark.slow

TOOL = str(ROOT / "scripts" / "celery_surface.py")


@pytest.fixture
def both(tmp_path: Path) -> tuple[Project, Project]:
    """The project `helpers` with real Celery, and with the shim."""
    python = celery_python()
    if python is None:
        pytest.skip("real Celery is not installed; run `make peers`")
    source = PROJECTS / "helpers"
    return Project(source, tmp_path / "real", "memory://", python), Project(source, tmp_path / "shim", "memory://")


def test_each_entry_of_celery_is_provided_or_refused_with_advice_and_each_rule_covers_one(both):
    real, shim = both
    entries = json.loads(real.run("python", TOOL, "list"))
    samples = {
        "celery.worker.loops": "module",
        "celery.beat._evaluate_entry_args": "name",
        "celery.beat.reraise": "import",
        "celery.beat.Scheduler._heap": "attribute",
        "celery.beat.Service.start(embedded_process)": "parameter",
        "kombu:Producer.batch": "kombu",
    }
    assert samples.items() <= entries.items()
    (shim.folder / "all.json").write_text(json.dumps(entries))
    assert shim.run("python", TOOL, "check", "all.json") == ""


def test_the_check_fails_on_an_entry_without_a_rule_and_on_a_rule_without_an_entry(project):
    shim = project("helpers")
    unknown = {
        "celery.unknown": "module",
        "celery.utils.text.unknown": "name",
        "celery.app.task.Task.unknown": "attribute",
        "celery.utils.text.truncate(unknown)": "parameter",
        "kombu:Producer.unknown": "kombu",
    }
    (shim.folder / "some.json").write_text(json.dumps({**unknown, "celery.worker.loops": "module"}))
    faults = shim.run("python", TOOL, "check", "some.json", code=1)
    assert faults.splitlines()[: len(unknown)] == [f"neither provided nor refused: {entry}" for entry in unknown]
    assert "covers nothing: the name pidbox " in faults
    assert "the name loops " not in faults


def test_the_table_of_imported_names_is_that_of_the_installed_celery(both):
    real, _ = both
    table = json.loads((ROOT / "shim" / "src" / "celery" / "imported_names.json").read_text())
    listed = json.loads(real.run("python", TOOL, "imports"))

    assert len(listed) > 90
    assert listed.items() <= table.items(), "generate it again, as scripts/celery_surface.py describes"


def test_a_name_can_be_imported_from_a_module_that_only_imports_it_in_celery(both):
    program = """
import datetime, os, celery.states, celery.utils.log, kombu.utils.objects
from unittest import mock
from celery.app.base import cached_property
from celery.app.log import get_logger, os as its_os
from celery.result import states
from celery.schedules import timedelta
print(timedelta is datetime.timedelta, states is celery.states, its_os is os, get_logger is celery.utils.log.get_logger)
print(callable(cached_property))
with mock.patch("celery.app.task.denied_join_result"):
    pass
from celery.app.task import denied_join_result
print(denied_join_result is celery.result.denied_join_result)
"""
    assert [project.run("python", "-c", program).split() for project in both] == [["True"] * 6] * 2


def test_a_module_has_the_logger_that_it_has_in_celery(both):
    program = """
import celery.canvas, celery.concurrency.base
from celery.utils.functional import logger
print(logger.name, celery.concurrency.base.logger.name, hasattr(celery.canvas, "logger"))
"""
    expected = ["celery.utils.functional", "celery.pool", "False"]
    assert [project.run("python", "-c", program).split() for project in both] == [expected] * 2


def test_utc_has_a_key_like_any_other_zone(both):
    """sqlalchemy-celery-beat 0.9.1 stores `schedule.tz.key` for each crontab."""
    program = """
from celery import Celery
from celery.schedules import crontab
from celery.utils.time import timezone
for name in (None, "UTC"):
    app = Celery()
    app.conf.timezone = name
    print(app.timezone.key, crontab(app=app).tz.key, app.now().tzinfo.key, app.uses_utc_timezone())
print(timezone.utc.key, timezone.get_timezone("UTC").key)
"""
    expected = [*["UTC UTC UTC True"] * 2, "UTC UTC"]
    assert [project.run("python", "-c", program).splitlines() for project in both] == [expected] * 2


def test_helpers_give_the_same_values_as_in_celery_5_7(both):
    """Observed by evaluating each line of `helpers/expressions.py` with both."""
    real, shim = (json.loads(project.run("python", "evaluate.py")) for project in both)
    assert not {"raises NameError", "raises SyntaxError", "raises AttributeError"} & {*real.values()}
    assert shim == real


def test_a_refusal_is_the_usual_kind_of_error_and_has_the_advice():
    table = {
        "import celery.worker.loops": "ModuleNotFoundError True",
        "from celery.worker.loops import asynloop": "ModuleNotFoundError True",
        "from celery.worker import loops": "ImportError True",
        "from celery.worker.state import should_stop": "ImportError True",
        "celery.worker.loops": "AttributeError True",
        "celery.worker.state.should_stop": "AttributeError True",
        "task.start_strategy": "AttributeError True",
        "import celery.nothing": "ModuleNotFoundError False",
        "from celery import nothing": "ImportError False",
        "task.nothing": "AttributeError False",
        "task._broken": "AttributeError False",
        "assert getattr(celery.worker.state, 'should_stop', 1) and not hasattr(celery.worker, 'loops')": "fine",
    }
    program = f"""
import celery
class Base(celery.Task):
    _broken = property(lambda self: None.inner)
task = celery.Celery().task(lambda: 1, base=Base)
for line in {[*table]!r}:
    try:
        exec(line)
        print("fine")
    except Exception as exc:
        print(type(exc).__name__, "Celeriac does not provide it" in str(exc))
"""
    assert dict(zip(table, say(program), strict=True)) == table


def test_advice_is_given_for_refused_names_and_what_is_inside_them_only():
    refused = (
        "celery.worker.loops celery.worker.loops.asynloop celery.Task.start_strategy celery.beat.Service(hostname)"
    )
    others = "celery.Task.delay celery.beat.Scheduler._heap celery.current_app.conf celery.ping kombu.Queue"
    program = f"""
from celery._refused import advice
print(*(name for name in {f"{refused} {others}".split()!r} if advice(name)))
"""
    assert say(program) == [refused]


WITHOUT_STUBS = """
from celery import Celery, Task  # type: ignore[import-untyped]

class Base(Task):  # type: ignore[misc]
    def on_failure(self, exc: Exception) -> None: ...

Celery("shop").conf.task_acks_late = True
"""
WITH_STUBS = """
from celery import Celery
from celery.decorators import task  # type: ignore[import-untyped]

@Celery("shop").task
def add(a: int, b: int) -> int:
    return a + b

total: int = add.delay(1, 2).get()
"""


@pytest.mark.parametrize("stubs", [False, True], ids=["plain", "celery-types"])
def test_a_project_that_passes_mypy_with_celery_passes_with_the_shim(tmp_path, stubs):
    """Celery 5.7 has no py.typed, so mypy reads the stubs of celery-types 0.26, and treats the rest as untyped."""
    (tmp_path / "shop.py").write_text(WITH_STUBS if stubs else WITHOUT_STUBS)
    python, path = (PYTHON, {}) if stubs else (sys.executable, {"PYTHONPATH": str(ROOT / "shim" / "src")})
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", f"--python-executable={python}", "shop.py"],
        cwd=tmp_path,
        env={**os.environ, **path},
        capture_output=True,
        text=True,
        timeout=120 * SCALE,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
