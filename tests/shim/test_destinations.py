"""The queues that calls reach, beside real Celery."""

import json

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.paths import celery_python


@pytest.mark.parametrize("count", ["200", pytest.param("2000", marks=pytest.mark.proof)])
def test_the_options_of_route_task_and_call_select_the_queue_that_they_do_in_celery(tmp_path, redis_url, count):
    if celery_python() is None:
        pytest.skip("no environment with Celery")
    theirs, ours = (
        json.loads(Project(PROJECTS / "destinations", tmp_path, redis_url, python).run("python", "send.py", count))
        for python in (celery_python(), PYTHON)
    )
    delivered = {case: queues for case, queues in theirs.items() if queues}
    assert len(delivered) > 0.8 * len(theirs)
    assert {case: ours[case] for case in delivered} == delivered
    assert all(queues == ["celery"] for case, queues in ours.items() if case not in delivered and "direct" in case)


def test_the_late_changes_of_a_signature_reach_the_workflows_that_they_do_in_celery(tmp_path, redis_url):
    if celery_python() is None:
        pytest.skip("no environment with Celery")
    theirs, ours = (
        json.loads(Project(PROJECTS / "late_changes", tmp_path, redis_url, python).run("python", "table.py"))
        for python in (celery_python(), PYTHON)
    )
    assert set(theirs.values()) == {True, False}
    assert ours == theirs
