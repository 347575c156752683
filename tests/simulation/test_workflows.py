"""Workflows whose tasks fail, retry and lose their workers at every point, in a sandbox: each task of theirs, bodies of
chords above all, is done once, and who waits is told how it ended. The checker is checked by planted faults."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from celeriac._core.execution import workflow as child_workflow
from celeriac.adapters.sqlite.chords import SqliteChords
from support.workflow_bench import CRASHES, Case
from support.workflow_meaning import Chain, Chord, Group, Leaf, leaves, numbered

pytestmark = pytest.mark.slow

TASKS = 11
CASES_MAX = 40
"""A fault that hides in so many workflows is not caught."""


def all_shapes(number=0, kind="add"):
    """A workflow with something of everything; each task has an error callback, and one is of another kind."""

    def task(*links):
        return Leaf("add", links=list(links), errors=["sent"])

    header = [task(), Chain([task(), task()]), Group([task(), task()])]
    workflow = numbered(Chain([task(), Chord(header, task()), Group([task(), task()]), task(task())]))
    found = {leaf.number: leaf for leaf in leaves(workflow)}
    assert len(found) == TASKS
    if number:
        found[number].kind = kind
    return workflow


@pytest.mark.parametrize("kind", ["fail", "kill"])
@pytest.mark.parametrize("number", range(1, TASKS + 1))
def test_any_failing_task_runs_its_error_callback_once(number, kind):
    case = Case(number, workflow=all_shapes(number, kind))
    case.check()
    assert case.runs["sent", number] == 1


@pytest.mark.parametrize("number", range(1, TASKS + 1))
def test_the_workflow_continues_after_any_task_retries(number):
    case = Case(number, workflow=all_shapes(number, "flaky"))
    case.check()
    assert {what[0] for what in case.runs} == set(range(1, TASKS + 1))


@pytest.mark.parametrize("point", CRASHES)
def test_each_task_completes_once_at_every_kill_point(point):
    case = Case(1, workflow=all_shapes())
    for after in range(case.check()):
        case.check((point, after, 1))


def counts_runs_not_parts(patch):
    original, runs = SqliteChords.add_result, itertools.count()

    def add_result(chord_store, part):
        return original(chord_store, replace(part, task_id=f"{part.task_id}/{next(runs)}"))

    patch.setattr(SqliteChords, "add_result", add_result)


def begins_a_body_for_the_first_who_asks_alone(patch):
    original, told = SqliteChords.add_result, set()

    def add_result(chord_store, part):
        whole = None if part.group_id in told else original(chord_store, part)
        if whole is not None:
            told.add(part.group_id)
        return whole

    patch.setattr(SqliteChords, "add_result", add_result)


def forgets_the_chord_of_a_chain_that_has_failed(patch):
    patch.setattr(child_workflow, "skipped_positions", lambda signatures, reply_to: ())


@pytest.mark.proof
@pytest.mark.parametrize(
    "fault",
    [counts_runs_not_parts, begins_a_body_for_the_first_who_asks_alone, forgets_the_chord_of_a_chain_that_has_failed],
)
def test_a_planted_fault_is_caught(fault, monkeypatch):
    fault(monkeypatch)
    with pytest.raises(AssertionError):
        for seed in range(CASES_MAX):
            case = Case(seed, workflow=all_shapes(seed % TASKS + 1, "fail") if seed % 2 else all_shapes())
            case.check(("before_commit", seed % 5, 1))
