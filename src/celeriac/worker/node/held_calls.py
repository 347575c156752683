"""What only a node knows about the waiting calls of tasks with `start_within`, for its record in the list of workers.

Any thread may call these functions, so they copy each collection of the engine before they read it.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nsmallest
from math import inf

from celeriac._core.engine.limiter import Limiter
from celeriac._core.engine.state import EngineState
from celeriac._core.model.message import history_of
from celeriac._core.monitoring.worker_registry import HeldCall
from celeriac._core.rules.due_times import waits_since

_LANES_PER_TASK_MAX = 5


def declared_start_within(state: EngineState) -> dict[str, float]:
    """Return the `start_within` of each task that has one, in seconds."""
    return {name: task.start_within_s for name, task in list(state.tasks.items()) if task.start_within_s}


def oldest_held_calls(state: EngineState, now_s: float) -> list[HeldCall]:
    """Return, for each such task and queue, the oldest call that the node holds or has deferred."""
    oldest: dict[tuple[str, str], HeldCall] = {}
    for call in (*_claimed_calls(state), *_deferred_calls(state, now_s)):
        known = oldest.setdefault((call.task, call.queue), call)
        if _rank(call) < _rank(known):
            oldest[call.task, call.queue] = call
    return list(oldest.values())


def limit_lanes(state: EngineState) -> list[str]:
    """Return, for each such task, a few lanes in which the node has left calls for a limit.

    They are the first by name, so that the next record names the same ones while their calls wait.
    """
    by_task: dict[str, list[str]] = {}
    for limiter in _limiters(state):
        by_task.setdefault(limiter.task, []).extend(limiter.lanes.copy())
    return [lane for lanes in by_task.values() for lane in nsmallest(_LANES_PER_TASK_MAX, lanes)]


def _rank(call: HeldCall) -> tuple[float, str]:
    return call.due_at or inf, call.id


def _limiters(state: EngineState) -> list[Limiter]:
    tasks = declared_start_within(state)
    return [limiter for limiter in list(state.limits.limiters.values()) if limiter.task in tasks] if tasks else []


def _claimed_calls(state: EngineState) -> Iterator[HeldCall]:
    """Yield the calls that wait in the node, for a limit or for a slot."""
    jobs = [*state.limited, *(job for pool in list(state.pools.values()) for job in list(pool.backlog))]
    for job in jobs:
        is_failure_path = job.verdict is not None
        if job.task.start_within_s and not is_failure_path:
            delivery = job.arrival.delivery
            yield HeldCall(
                id=job.head.id,
                task=job.task.name,
                queue=delivery.message.queue,
                due_at=waits_since(job.task, delivery, job.head),
                lane=delivery.message.lane,
                history=history_of(delivery),
                was_delivered=delivery.redelivered,
            )


def _deferred_calls(state: EngineState, now_s: float) -> Iterator[HeldCall]:
    """Yield the oldest call of each limiter and queue that the node has returned to the broker with a delay."""
    for limiter in _limiters(state):
        away = [each for each in list(limiter.deferred.items()) if each[1].due_at > now_s]
        away.sort(key=lambda each: each[1].waits_since_at or inf, reverse=True)
        oldest = {deferral.queue: (task_id, deferral) for task_id, deferral in away}
        for queue, (task_id, deferral) in oldest.items():
            yield HeldCall(task_id, limiter.task, queue, due_at=deferral.waits_since_at, was_delivered=True)
