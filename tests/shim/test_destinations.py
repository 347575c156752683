"""The queues that calls reach, beside real Celery."""

import json
import re
import sys
from collections import Counter
from pathlib import Path

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.paths import celery_python

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("count", ["100", pytest.param("2000", marks=pytest.mark.proof)])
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


# The cells that differ from Celery's: a pattern, whether the change applies here, and their number.
KNOWN_DIFFERENCES = {
    # A change never reaches a signature that a workflow or a copy was made from.
    ("reaches the original|frozen with its workflow|original of", False): 68,
    # Clones share nothing, lists are read once, and stamping copies the callbacks.
    (", cloned, |list given to|callback, stamped, .*after$", False): 35,
    # Adding tasks to a workflow that is already part of another gives a warning.
    ("nested, (append|assign)$", False): 4,
    # Celery drops these changes.
    ("middle group of one|header, frozen, .*after$|member, (combined, (exchange|assign)|nested, set)$", True): 16,
}


def kind_of_difference(case):
    return next((pattern for pattern, _ in KNOWN_DIFFERENCES if re.search(pattern, case)), case)


def test_the_late_changes_of_a_signature_reach_the_workflows_that_they_do_in_celery(tmp_path, redis_url):
    if celery_python() is None:
        pytest.skip("no environment with Celery")
    theirs, ours = (
        json.loads(Project(PROJECTS / "late_changes", tmp_path, redis_url, python).run("python", "table.py"))
        for python in (celery_python(), PYTHON)
    )
    assert set(theirs.values()) == {True, False}
    assert ours.keys() == theirs.keys()
    differences = [case for case in ours if ours[case] != theirs[case]]
    assert Counter((kind_of_difference(case), ours[case]) for case in differences) == KNOWN_DIFFERENCES


@pytest.mark.parametrize("package", ["celeriac", "celery"])
def test_workflows_that_share_a_signature_do_not_affect_each_other(tmp_path, redis_url, package):
    project = Project(
        PROJECTS / "late_changes", tmp_path, redis_url, PYTHON if package == "celery" else Path(sys.executable)
    )
    assert json.loads(project.run("python", "shared.py", package)) == []


def test_each_shape_of_workflow_gives_the_messages_that_it_does_in_celery(tmp_path, redis_url):
    if celery_python() is None:
        pytest.skip("no environment with Celery")
    theirs, ours = (
        json.loads(Project(PROJECTS / "destinations", tmp_path, redis_url, python).run("python", "shapes.py"))
        for python in (celery_python(), PYTHON)
    )

    assert theirs["chain(group, task), called with a keyword"] == ["bulk work [1] {}", "bulk work [2] {}"]
    differences = [case for case in theirs if ours[case] != theirs[case]]
    assert {case.partition("), ")[0] for case in differences} == {"chain(group", "chain(chord", "chain(chord, task"}
    for case in differences:  # Celery drops what these calls are given
        assert theirs[case] == theirs[case.partition("), ")[0] + "), called"]
