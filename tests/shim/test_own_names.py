"""Applications subclass `Task` and the app. Names that Celery leaves free stay theirs."""

import json

import pytest

from celeriac._core.model.calls.options import ADDED_OPTIONS, OPTIONS
from shim.conftest import PYTHON, celery_python
from support.processes import run_python

pytestmark = pytest.mark.slow

ADDITIONS = {
    "task": """aapply_async adelay adelay_many apply_async_on_commit call_runs_coroutine delay_many delay_on_commit
        progress snooze""",
    "app": """asend_task batch batch_task bundle history integration monitor_warnings operations queue_selection revoke
        schedules subtask""",
}
"""Documented members, and defaults of Celery's options. What only the engine needs belongs in `_celeriac`."""
ADDED_WITH_SETTING = {name for name in ADDED_OPTIONS if OPTIONS[name].setting}
"""The options that every task has as an attribute, which shows the setting."""

NAMES = """
import json, celery
app = celery.Celery(broker="memory://")
def job(): pass
task = app.task(job, lazy=False)
print(json.dumps({"task": dir(task), "app": dir(app)}))
"""


def test_the_public_names_that_celery_lacks_are_the_listed_ones(tmp_path):
    control = celery_python() or pytest.skip("no environment with Celery")
    ours = json.loads(run_python(["-c", NAMES], cwd=tmp_path, python=PYTHON).stdout)
    theirs = json.loads(run_python(["-c", NAMES], cwd=tmp_path, python=control).stdout)
    for owner, listed in ADDITIONS.items():
        expected = {*listed.split(), *(ADDED_WITH_SETTING if owner == "task" else ())}
        assert {name for name in {*ours[owner]} - {*theirs[owner]} if name[0] != "_"} == expected


def test_members_of_subclasses_are_neither_used_nor_evaluated(everywhere, monkeypatch):
    monkeypatch.setenv("ADDED_OPTIONS", " ".join(ADDED_OPTIONS))
    expected = [f"{form} 2 4 12" for form in ("method", "property", "mapping", "text", "lazy")]
    for place, lines in everywhere("own_names", "jobs", "client.py").items():
        assert lines == [*expected, "1 2 of the mixin"], place


def test_a_valid_value_remains_the_option_and_an_invalid_keyword_is_reported(tmp_path):
    program = """
import celery
app = celery.Celery(broker="memory://", backend="memory://")

class Once(celery.Task):
    unique_for = 60

@app.task(base=Once, fair_by="tenat", schedule=["own"])
def job(tenant): pass

assert job.delay(1).id == job.delay(1).id != job.delay(2).id
assert (job.fair_by, job.schedule) == ("tenat", ["own"])
"""
    done = run_python(["-c", program], cwd=tmp_path, python=PYTHON)
    assert done.returncode == 0, done.stderr
    assert "'tenat' is not a parameter" in done.stderr
    assert "schedule is only an attribute" in done.stderr
