"""With the default configuration, no task waits while a slot is free."""

from __future__ import annotations

import random
import threading
import time

from support.scenarios.rabbit import RabbitInspector
from support.scenarios.stage import Stage
from support.waiting import SCALE, eventually

_FREE_WAIT_S = 0.1
_RABBITMQ_RETURN_S = 1.0
"""How long a worker on RabbitMQ keeps a reserved task that it cannot start, as the reference says."""
_NOISE_S = 0.15
"""A margin for scheduling delays, because tasks record their own times on shared CPUs."""


def nobody_waits_while_a_slot_is_free(stage: Stage, *, rounds: int, seed: int) -> None:
    """With long and short tasks on two workers of two slots, no task waits long while a slot is free."""
    jobs = stage.jobs
    chance = random.Random(seed)
    for _ in range(2):
        stage.start("-c", "2")
    # Warm up with short tasks, so that the workers adapt their prefetch to them.
    with jobs.app.batch():
        warm = [jobs.noop.delay() for _ in range(200)]
    assert warm
    jobs.add.delay(0, 0).get(timeout=10 * SCALE)
    sent: dict[str, float] = {}
    for _ in range(rounds):
        mix = [chance.choice((0.0, 0.0, 0.005, 0.02, 0.02, 1.0)) for _ in range(chance.randint(4, 40))]
        mix[0] = 2.0
        with jobs.app.batch():
            ids = [jobs.trace.delay(seconds).id for seconds in mix]
        now = time.time()
        sent.update(dict.fromkeys(ids, now))
        threading.Event().wait(chance.uniform(0, 1.0))
    stage.await_final(sent, rounds * 8 + 30)
    worst_s, worst = _longest_idle_wait(stage, sent, slots=4)
    allowed_s = (_FREE_WAIT_S + _NOISE_S) * SCALE
    if isinstance(stage.inspector, RabbitInspector):
        allowed_s += _RABBITMQ_RETURN_S
    assert worst_s < allowed_s, f"{worst} waited {worst_s * 1000:.0f} ms beside a free slot"


def _longest_idle_wait(stage: Stage, sent: dict[str, float], slots: int) -> tuple[float, str]:
    """Return the longest interval in which a task waited while a slot was free, and the task that ended it."""
    changes: list[tuple[float, int, int, str]] = [(at, 0, 1, task_id) for task_id, at in sent.items()]
    for line in (stage.folder / "runs").read_text().splitlines():
        word, task_id, at, _ = line.split()
        changes.append((float(at), 1 if word == "begin" else -1, -1 if word == "begin" else 0, task_id))
    changes.sort()
    running = waiting = 0
    free_since: float | None = None
    worst_s, worst = 0.0, ""
    for at, started, queued, task_id in changes:
        # Measure the interval whenever a task starts or ends.
        if free_since is not None and (started or queued < 0) and at - free_since > worst_s:
            worst_s, worst = at - free_since, task_id
        running += started
        waiting += queued
        if running < slots and waiting > 0:
            if free_since is None or started > 0:
                free_since = at
        else:
            free_since = None
    print(f"longest wait beside a free slot: {worst_s * 1000:.0f} ms")
    return worst_s, worst


def an_urgent_task_is_the_next_one(stage: Stage, *, others: int) -> None:
    """A high-priority task overtakes a large backlog, except for the tasks that the worker has prefetched."""
    if isinstance(stage.inspector, RabbitInspector):
        stage.inspector.vhost.declare("celery", x_max_priority=10)
    jobs = stage.jobs
    for start in range(0, others, 10_000):
        with jobs.app.batch():
            for _ in range(start, min(start + 10_000, others)):
                jobs.trace.apply_async((0.05,), priority="low")
    # Use one pool, because a worker with several prefetches extra tasks to find work for each.
    stage.start("-P", "prefork", "-c", "1", settings=["worker_prefetch_multiplier=1"])
    for _ in range(3):
        begun = len(stage.runs())
        eventually(lambda count=begun: len(stage.runs()) > count + 5, 20)
        sent_at = time.time()
        urgent = jobs.trace.apply_async((0.05,), priority="high")
        sent_s = time.time() - sent_at
        run = eventually(lambda task_id=urgent.id: stage.runs().get(task_id), 10)[0]
        before = [
            other_run.at
            for task_runs in stage.runs().values()
            for other_run in task_runs
            if sent_at < other_run.at < run.at
        ]
        # Allow one task being claimed, one prefetched, and those that started during the send.
        assert len(before) <= 2 + sent_s / 0.05, f"{len(before)} of {others} came before an urgent task"
