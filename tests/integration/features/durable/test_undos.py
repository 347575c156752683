"""The undos of durable tasks on real workers: after each kind of end, a hard time limit, a kill and a restart."""

from __future__ import annotations

import signal

import pytest

from celeriac._features.durable.journals.views import read_journal
from celeriac.exceptions import TaskRevokedError, TimeLimitExceeded
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import lines

from .cluster import cluster, signing, waits_at

__all__ = ["cluster", "signing"]

pytestmark = [pytest.mark.slow, pytest.mark.delays]

STORES = pytest.mark.parametrize("store", ["sqlite", "redis", "postgres", "rabbit"])


def final_value(jobs, result, state):
    """Return the result of a task once it has this state. The handle may have cached an earlier failure."""
    eventually(lambda: jobs.app.AsyncResult(result.id).state == state, WAIT_S)
    return jobs.app.AsyncResult(result.id).result


@pytest.mark.usefixtures("signing")
@pytest.mark.parametrize(("store", "is_signed"), [("rabbit", False), ("sqlite", True)], ids=["rabbit", "signed"])
def test_the_undos_run_in_reverse_order_however_the_body_ends_and_a_failed_one_is_retried(cluster, tmp_path):
    jobs, start = cluster
    start()
    results = {ending: jobs.abandons.delay(ending, ending) for ending in ("reason", "error", "timeout", "revoked")}
    waits_at(jobs, results["revoked"], "approval")
    results["revoked"].revoke()

    for ending, result in results.items():
        assert isinstance(result.get(WAIT_S, propagate=False), KeyError), ending
        eventually(lambda result=result: jobs.app.operations.failures.retry(result.id).count, WAIT_S)

    assert repr(final_value(jobs, results["reason"], "REVOKED")) == "TaskRevokedError('sold out')"
    assert isinstance(final_value(jobs, results["revoked"], "REVOKED"), TaskRevokedError)
    assert final_value(jobs, results["timeout"], "SUCCESS") == "mail"
    eventually(lambda: repr(jobs.app.AsyncResult(results["error"].id).result) == "ValueError('sold out')", WAIT_S)

    notes = ["charge", "seat", "release", "fails", "fails", "refund"]
    assert [lines(tmp_path / ending) for ending in results] == [notes, notes, [*notes, "mail"], notes]


@pytest.mark.one_store
@STORES
@pytest.mark.parametrize("task", ["hangs_in_block", "async_hangs_in_block"])
def test_a_hard_limit_undoes_nothing_and_a_cancellation_then_undoes_the_open_blocks(cluster, task, tmp_path):
    jobs, start = cluster
    start()
    result = getattr(jobs, task).apply_async(["order"], time_limit=SCALE)
    assert isinstance(result.get(WAIT_S, propagate=False), TimeLimitExceeded)
    assert lines(tmp_path / "order") == ["hold", "charge", "gate"]

    result.revoke()

    final_value(jobs, result, "REVOKED")
    assert lines(tmp_path / "order") == ["hold", "charge", "gate", "recall", "refund"]


@pytest.mark.one_store
@STORES
@pytest.mark.parametrize("task", ["trip", "async_trip"])
def test_the_overlapping_steps_of_a_killed_worker_end_before_the_undo_and_no_other_begins(cluster, task, tmp_path):
    jobs, start = cluster
    lease = ("--", f"worker_lease_s={SCALE}")
    killed = start(*lease)
    (tmp_path / "train.open").touch()
    result = getattr(jobs, task).delay(["flight", "train", "hotel"])
    eventually(lambda: len(lines(tmp_path / "trip")) == 5, WAIT_S)
    eventually(lambda: "confirm train" in finished_steps(jobs, result), WAIT_S)

    killed.kill_all()
    result.revoke()
    start(*lease)
    eventually(lambda: len(lines(tmp_path / "trip")) >= 7 or result.ready(), WAIT_S)
    for item in ("flight", "hotel"):
        (tmp_path / f"{item}.open").touch()

    final_value(jobs, result, "REVOKED")
    *repeated, last = lines(tmp_path / "trip")[5:]
    assert (sorted(repeated), last) == (["booked flight", "booked hotel", "booking flight", "booking hotel"], "undone")


def finished_steps(jobs, result):
    return {step.name for step in read_journal(jobs.app, result.id).steps if step.outcome == "value"}


@pytest.mark.one_store
@STORES
@pytest.mark.parametrize("task", ["trip", "async_trip"])
def test_overlapping_steps_end_on_a_stopping_worker_and_the_next_begin_on_another(cluster, task, tmp_path):
    jobs, start = cluster
    old = start()
    result = getattr(jobs, task).delay(["car", "hotel"])
    eventually(lambda: len(lines(tmp_path / "trip")) == 2, WAIT_S)

    old.process.send_signal(signal.SIGTERM)
    eventually(lambda: "book car" in finished_steps(jobs, result), WAIT_S)
    (tmp_path / "hotel.open").touch()
    assert old.process.wait(WAIT_S) == 0
    assert lines(tmp_path / "trip")[2:] == ["booked car", "booked hotel"]

    start()
    result.get(WAIT_S)
    assert sorted(lines(tmp_path / "trip")[4:]) == ["confirmed car", "confirmed hotel"]
