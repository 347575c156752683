"""The workloads, and how the cost of one task is measured in each."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from bench.instructions.system import CountedSystem

BUNDLE_ROWS = ("bundle-send", "bundle-run", "bundle")
"""They are measured only if they are named, because a baseline may have no bundles."""
ROWS_BY_WORKER = {
    "-P solo": ("trip", "send", "run", "stored", "traced", "mixed", "chain", "chord", "fair", "limited", *BUNDLE_ROWS),
    "-P prefork": ("prefork",),
    "-P asyncio -c 100": ("coroutines",),
    "-P prefork -l info -E": ("usual",),
}
"""The options of each worker, with the rows that are measured on it."""
REDIS_ROWS = ("chord", "fair", "limited", *BUNDLE_ROWS)
"""RabbitMQ has no lanes, and ``rpc://`` counts neither chords, limits nor bundles."""
_BACKLOG_TASKS = 1024
_WARM_UP_TASKS = 32
_SENDS = 256
_TRIPS = 21


class Cost(NamedTuple):
    """The instructions and system calls of Celeriac's processes, and the instructions of the Redis server."""

    instructions: float
    system_calls: float
    redis_instructions: float

    def minus(self, other: Cost) -> Cost:
        return Cost(*(left - right for left, right in zip(self, other, strict=True)))

    def per_task(self, count: int) -> Cost:
        return Cost(*(value / count for value in self))


def measure(system: CountedSystem, row: str) -> Cost:
    """Return the cost of one task of a row."""
    if row == "trip":
        pause_cost = _trips_cost(system, 0)
        return _trips_cost(system, 1).minus(pause_cost)
    if row in {"send", "bundle-send"}:
        method = "send" if row == "send" else "send_bundle"
        _sends_cost(system, method, _WARM_UP_TASKS)
        return _sends_cost(system, method, _SENDS).per_task(_SENDS)
    if row in {"chain", "chord", "bundle"}:
        _workflows_cost(system, row, _WARM_UP_TASKS)
        return _workflows_cost(system, row, _SENDS).per_task(_SENDS)
    if row == "usual":
        system.call(system.client, "listen_to_events")
    # On RabbitMQ, the prefetch window grows during the first long backlog.
    warm_up_tasks = _WARM_UP_TASKS if system.proxy is None else 2 * _BACKLOG_TASKS
    _backlog_cost(system, row, warm_up_tasks)
    # The difference leaves out the start and the end of a backlog.
    single_cost = _backlog_cost(system, row, _BACKLOG_TASKS)
    double_cost = _backlog_cost(system, row, 2 * _BACKLOG_TASKS)
    return double_cost.minus(single_cost).per_task(_BACKLOG_TASKS)


def _trips_cost(system: CountedSystem, count: int) -> Cost:
    """Return the median cost of `count` round trips and one pause of the worker."""
    client = system.counted_client

    def make_trips() -> None:
        system.pause_worker()  # until the client waits for the result, so that the two do not race
        system.begin_call(client, "make_trips", count)
        system.wait_until_idle([client.pid])
        system.resume_worker()
        system.end_call(client)

    costs = [_cost_of(make_trips, system, [client.pid, *system.worker_pids]) for _ in range(_TRIPS)]
    return Cost(*map(statistics.median, zip(*costs, strict=True)))


def _sends_cost(system: CountedSystem, method: str, count: int) -> Cost:
    client = system.counted_client
    system.pause_worker()
    cost = _cost_of(partial(system.call, client, method, count), system, [client.pid])
    system.call(system.client, "end_backlog", count)
    system.run_backlog(count)
    return cost


def _workflows_cost(system: CountedSystem, row: str, count: int) -> Cost:
    client = system.counted_client

    def send_and_run() -> None:
        system.pause_worker()
        system.call(client, "send_workflows", row, count)
        system.call(client, "end_backlog", count)
        system.run_backlog(count)

    return _cost_of(send_and_run, system, [client.pid, *system.worker_pids])


def _backlog_cost(system: CountedSystem, row: str, count: int) -> Cost:
    client = system.client

    def run() -> None:
        system.run_backlog(count)
        if row == "usual":  # before the counts are read, so that they include all this work
            system.call(client, "check_events")
            system.call(client, "check_log", str(system.log))

    system.pause_worker()
    if row == "bundle-run":
        system.call(client, "send_bundle", count)
    else:
        system.call(client, "send_backlog", "run" if row == "prefork" else row, count)
    system.call(client, "end_backlog", count)
    cost = _cost_of(run, system, system.worker_pids)
    if row in {"stored", "usual"}:
        system.call(client, "check_results")
    return cost


def _cost_of(work: Callable[[], None], system: CountedSystem, pids: Sequence[int]) -> Cost:
    before = _total_cost(system, pids)
    work()
    return _total_cost(system, pids).minus(before)


def _total_cost(system: CountedSystem, pids: Sequence[int]) -> Cost:
    system.wait_until_idle(pids)
    processes = [system.counter.read(pid) for pid in pids]
    return Cost(
        instructions=sum(process.instructions for process in processes),
        system_calls=sum(process.system_calls for process in processes),
        redis_instructions=sum(system.counter.read(pid).instructions for pid in system.redis_pids),
    )
