"""A live worker keeps its leases, and an outcome reported after a lease expired is dropped."""

from __future__ import annotations

import os
import random
import signal
import time

from support.reruns import never_rerun
from support.scenarios.stage import Run, Stage
from support.waiting import SCALE, eventually
from support.workers import name_of, stop_between_writes


@never_rerun()
def long_tasks_run_once(stage: Stage, *, lease_s: float, task_s: float) -> None:
    """Tasks that outlast their lease run once on two live workers, whether immediate, delayed or prefetched."""
    stage.jobs.noop.delay()
    stage.open_audit_log()
    # A stalled worker loses its lease, so lengthen it on a busy machine, but keep it shorter than the tasks.
    lease_s = min(lease_s * SCALE, max(lease_s, task_s / 2))
    settings = [f"worker_lease_s={lease_s}", "worker_prefetch_multiplier=2"]
    for _ in range(2):
        stage.start("-c", "2", settings=settings)
    with stage.jobs.app.batch():
        # Six on four slots, two reserved per slot: some wait in a worker for longer than the lease.
        sent = [stage.jobs.trace.delay(task_s) for _ in range(6)]
        sent += [stage.jobs.trace.apply_async((0.05,), countdown=task_s) for _ in range(4)]
    stage.await_final([result.id for result in sent], 3 * task_s + 20)
    runs = stage.runs()
    assert {task_id: len(task_runs) for task_id, task_runs in runs.items()} == {result.id: 1 for result in sent}
    assert all(len(entries) == 1 for entries in stage.finals().values())


@never_rerun()
def late_outcomes_of_a_stopped_node_are_dropped(stage: Stage, *, rounds: int, lease_s: float, seed: int) -> None:
    """Suspend a node before it acknowledges its tasks, and resume it after another worker has taken them over.

    Each completion is recorded once.
    """
    stage.jobs.noop.delay()
    stage.open_audit_log()
    settings = [f"worker_lease_s={lease_s}"]
    chance = random.Random(seed)
    ids: list[str] = []
    first = stage.start("-c", "2", settings=settings)
    second = stage.start("-c", "2", settings=settings)
    for number in range(rounds):
        victim = chance.choice([first, second])
        node = eventually(lambda worker=victim: worker.node)
        held = f"round-{number}"
        with stage.jobs.app.batch():
            round_ids = [stage.jobs.trace_held.delay(held).id for _ in range(8)]
        ids += round_ids
        # Wait until all slots are busy, so that the victim runs some of the tasks.
        eventually(lambda ids=round_ids: sum(run.ended_at is None for run in _runs_of(stage, ids)) >= 4)
        stop_between_writes(node, stage.folder)
        # The children finish their tasks, but the suspended node cannot read the outcomes.
        stage.jobs.let_go(stage.folder / held)
        wakes_at = time.monotonic() + (lease_s * 2.5 + 1) * SCALE
        stage.await_final(round_ids, lease_s + 10)
        eventually(lambda at=wakes_at: time.monotonic() >= at, 60)
        os.kill(node, signal.SIGCONT)
    stage.await_final(ids, 20)
    probe = [stage.jobs.trace.delay(0.0) for _ in range(20)]
    stage.await_final([result.id for result in probe], 20)
    finals = stage.finals()
    assert {len(finals[task_id]) for task_id in ids} == {1}
    assert any(len(task_runs) > 1 for task_runs in stage.runs().values()), (
        "no run was ever cut from its acknowledgement"
    )
    assert name_of(first.process.pid)
    stage.assert_sound()


def _runs_of(stage: Stage, ids: list[str]) -> list[Run]:
    runs = stage.runs()
    return [run for task_id in ids for run in runs.get(task_id, ())]
