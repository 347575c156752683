"""Jobs that still run when the grace period ends, and failure paths during a shutdown."""

from __future__ import annotations

import pytest

from celeriac._core.engine.effects import ExitNode, InterruptJob, KillChild, LogMessage, RecallJobs, SpawnChild
from celeriac._core.engine.events import ChildDied, Confirmed, JobsReturned, StopRequested
from celeriac._core.engine.state import EXIT_WAIT_S, FAILURE_PATH_TRIES_MAX, UNWIND_WAIT_S
from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.marks.attempts import Cause
from celeriac._core.model.message import Ack, Receipt, Requeue
from celeriac._core.model.states import FAILURE, RETRY, REVOKED, SUCCESS

KILLED = "signal 9 (SIGKILL)"
ENDS = [(1, "dies"), (1, "goes on"), (2, FAILURE), (2, RETRY), (2, "goes on")]
"""The slots of a child, and what its job does after the interrupt."""


def running(driver, task, slots=1):
    node = driver(slots=slots)
    node.up(slots=slots)
    node.deliver(task, linked=True)
    if task == "once":
        node.handle_events(Confirmed((Receipt(1, 1),), ()))
    (job,) = node.jobs()
    node.started(job)
    return node, job


def until(node, kind):
    """Let time pass until the engine has this effect; return how long that took."""
    since = node.t
    for _ in range(10):
        node.tick_when_due()
        if node.of(kind):
            return node.t - since
    pytest.fail(f"no {kind.__name__}")


def interrupted(driver, task, slots, end):
    node, job = running(driver, task, slots)
    node.handle_events(StopRequested(10.0))
    assert until(node, InterruptJob) == 10.0
    assert node.of(InterruptJob) == [InterruptJob(1, job.seq, "shutdown")]
    assert [(note.level, note.action) for note in node.of(LogMessage)] == [
        ("error" if task == "once" else "info", "stopped_by_shutdown")
    ]
    if end == "goes on":
        assert until(node, KillChild) == UNWIND_WAIT_S
    if end in ("dies", "goes on"):
        node.handle_events(ChildDied(1, (job.seq,), KILLED))
        assert [note.level for note in node.of(LogMessage)] == ["info"]
    else:
        node.finished(job, state=end)
    return node


@pytest.mark.parametrize(("slots", "end"), ENDS)
def test_an_interrupted_job_returns_to_its_queue_without_a_crash_or_a_record(driver, slots, end):
    node = interrupted(driver, "late", slots, end)
    assert (node.item().verdict, node.item().records, node.item().final) == (Requeue(cause=Cause.SHUTDOWN), (), None)
    assert not node.of(SpawnChild)


@pytest.mark.parametrize("task", ["late", "once"])
def test_an_interrupted_job_that_returns_has_succeeded(driver, task):
    node = interrupted(driver, task, 1, SUCCESS)
    assert (node.item().verdict, node.item().records[0].state) == (Ack(), SUCCESS)


@pytest.mark.parametrize("cause", ["shutdown", "time limit"])
def test_a_durable_task_that_has_ended_as_revoked_stays_so_after_a_late_interrupt(driver, cause):
    node = driver()
    node.state.tasks = {**node.state.tasks, "order": TaskPolicy("order", is_durable=True, time_limit_s=60.0)}
    node.up()
    (job,) = node.deliver("order")
    node.started(job)
    if cause == "shutdown":
        node.handle_events(StopRequested(10.0))
    until(node, InterruptJob)

    node.finished(job, state=REVOKED)
    finals = [item.final for item in node.items()] + [each.final_state for each in node.jobs()]
    assert [final.state for final in finals] == [REVOKED]


@pytest.mark.parametrize(("slots", "end"), ENDS)
def test_an_interrupted_job_that_is_acknowledged_has_its_failure_path_run(driver, slots, end):
    node = interrupted(driver, "once", slots, end)
    assert not node.items()
    (child,) = node.state.children
    if node.of(SpawnChild):
        node.up(child, slots=slots)
    (conclusion,) = node.jobs(child)
    assert conclusion.final_state.error == "WorkerLostError"
    node.finished(conclusion, child, FAILURE)
    assert (node.item().receipt, node.item().records[0].state) == (None, FAILURE)
    node.handle_events(ChildDied(child, (), "exit code 0"))
    assert node.of(ExitNode)


@pytest.mark.parametrize("is_up", [False, True])
def test_a_failure_path_that_takes_too_long_is_given_up_before_the_node_is_killed(driver, is_up):
    node = interrupted(driver, "once", 1, "dies")
    if is_up:
        node.up(2)
        node.started(node.jobs(2)[0], 2)
    running_seqs = tuple(node.state.children[2].in_flight)
    assert until(node, KillChild) == pytest.approx(EXIT_WAIT_S)
    settled, notes = node.items(), node.of(LogMessage)
    node.handle_events(ChildDied(2, running_seqs, KILLED))
    assert [item.final.error for item in settled + node.items()] == ["WorkerLostError"]
    assert "failure_path_given_up" in [note.action for note in notes + node.of(LogMessage)]
    assert node.of(ExitNode)


def test_children_that_cannot_start_do_not_hold_up_a_shutdown_without_a_limit(driver):
    node, job = running(driver, "once")
    node.handle_events(StopRequested(None))
    node.handle_events(ChildDied(1, (job.seq,), KILLED))
    for child in range(2, 2 + FAILURE_PATH_TRIES_MAX):
        assert node.of(SpawnChild) == [SpawnChild(child, "prefork")]
        node.handle_events(ChildDied(child, (), "exit code 1"))
    assert node.item().final.error == "WorkerLostError"
    assert node.of(ExitNode)


def test_the_failure_path_of_an_acknowledged_step_waits_for_a_child_and_survives_a_crash(driver):
    node, job = running(driver, "once")
    node.handle_events(ChildDied(1, (job.seq,), KILLED))
    node.tick(60.0)
    node.up(2)
    node.handle_events(ChildDied(2, (node.jobs(2)[0].seq,), KILLED))
    node.up(3)
    assert node.jobs(3)[0].final_state.error == "WorkerLostError"


def test_a_job_that_was_not_seen_to_start_is_interrupted_once_its_child_keeps_it(driver):
    node = driver(prefetch_multiplier=2)
    node.up()
    first, second = node.deliver("late", "late")
    node.handle_events(StopRequested(0.0))
    assert (node.of(RecallJobs), node.of(InterruptJob)) == ([RecallJobs(1, (first.seq, second.seq))], [])
    node.handle_events(JobsReturned(1, (second.seq,)))
    assert node.of(InterruptJob) == [InterruptJob(1, first.seq, "shutdown")]
    assert node.item().verdict == Requeue()
