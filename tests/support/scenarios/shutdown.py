"""Graceful shutdown scenarios."""

from __future__ import annotations

import random
import signal
import time

from support.reruns import never_rerun
from support.scenarios.stage import Stage
from support.waiting import SCALE, eventually
from support.workers import Worker, lines


@never_rerun()
def stop_storm_repeats_nothing(stage: Stage, *, tasks: int, stops: int, run_s: float, seed: int) -> None:
    """Start and stop workers continually under load. Every task starts once and finishes."""
    jobs = stage.jobs
    jobs.noop.delay()
    stage.open_audit_log()
    chance = random.Random(seed)
    ids: list[str] = []
    stage.start("-c", "2")
    for number in range(stops):
        with jobs.app.batch():
            ids += [jobs.trace.delay(chance.uniform(0, 2 * run_s)).id for _ in range(tasks // stops)]
        following = stage.begin("-c", "2")
        current = stage.workers[-2]
        if number % 3:
            # In the other rounds, the old worker stops while the new one is still starting.
            following.ready()
        current.process.send_signal(signal.SIGTERM)
        if number % 2:
            _assert_ended_well(current)
    stage.await_final(ids, tasks * run_s + 30)
    for worker in stage.workers[:-1]:
        _assert_ended_well(worker)
    runs = stage.runs()
    assert set(runs) == set(ids)
    assert {len(task_runs) for task_runs in runs.values()} == {1}
    assert all(task_runs[0].ended_at for task_runs in runs.values())
    finals = stage.finals()
    assert all([entry.state for entry in finals[task_id]] == ["SUCCESS"] for task_id in ids)


def _assert_ended_well(worker: Worker) -> None:
    """Assert exit code 0, or death by SIGTERM if the worker was not yet ready."""
    code = worker.process.wait(30 * SCALE)
    assert code == 0 or (code == -signal.SIGTERM and " ready" not in worker.output()), (code, worker.output())


@never_rerun()
def stopping_finishes_what_fits(stage: Stage, *, grace_s: float, rounds: int) -> None:
    """On SIGTERM, short tasks finish and the worker exits with 0 in time.

    Long and unstarted tasks are requeued without counting a crash.
    """
    jobs = stage.jobs
    task_s = grace_s / 4
    grace_s *= SCALE
    long = jobs.trace_held.delay("for ever", "long")
    short: list[str] = []
    for number in range(rounds):
        worker = stage.start("-c", "2", "--grace", str(grace_s))
        eventually(lambda count=number: len(lines(stage.folder / "long")) == count + 1)
        with jobs.app.batch():
            # Use a different priority from the tasks left over from earlier rounds, to run ahead of them.
            call = {"args": (task_s, f"short-{number}"), "priority": min(number, 9)}
            round_ids = [jobs.trace.apply_async(**call).id for _ in range(8)]
        short += round_ids
        eventually(lambda name=f"short-{number}": lines(stage.folder / name))
        asked_at = time.monotonic()
        worker.process.send_signal(signal.SIGTERM)
        assert worker.process.wait(grace_s + 5 * SCALE) == 0, worker.output()
        assert time.monotonic() - asked_at < grace_s + 2 * SCALE
        begun = [line.split()[1] for line in lines(stage.folder / f"short-{number}") if line.startswith("begin")]
        ended = [line.split()[1] for line in lines(stage.folder / f"short-{number}") if line.startswith("end")]
        assert sorted(begun) == sorted(ended), "what had begun and would fit was not finished"
        assert stage.inspector.crashes_waiting() == 0
        assert stage.count("claimed") == 0
    assert len(lines(stage.folder / "long")) == rounds
    assert stage.count("dead") == 0
    assert jobs.app.AsyncResult(long.id).state == "PENDING"
    stage.jobs.app.AsyncResult(long.id).revoke()
    stage.start("-c", "2")
    stage.await_final(short, 20 + len(short) * task_s)
    runs = {task_id for number in range(rounds) for task_id in stage.runs(f"short-{number}")}
    assert runs == set(short)
