"""A worker's memory does not grow over millions of tasks."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from itertools import combinations
from pathlib import Path

from celeriac.operations import FailureFilter
from support.scenarios.stage import Stage
from support.waiting import SCALE, eventually

_BATCH = 2_000
_BACKLOG = 10_000
"""The limit on waiting tasks, which keeps the store's own memory use constant."""
_FAILS_EVERY = 10
_SAMPLES = 60
_CACHE_FILLS_WITHIN_TASKS = 1_000_000
"""The kept failures fill SQLite's page cache in steps of megabytes, which look like a leak until it is full."""
_SMALL_CACHE = """
from celeriac.adapters.sqlite import connection

assert connection._CACHE_KIB > 256
connection._CACHE_KIB = 256
"""
_LEAK = """
from celeriac.adapters.sqlite.broker import SqliteBroker

kept = []
whole = SqliteBroker.settle


def settle(self, settlements, then_take=None):
    kept.extend(bytes({leak_bytes}) for one in settlements if one.receipt is not None)
    return whole(self, settlements, then_take)


SqliteBroker.settle = settle
"""

Sample = tuple[float, float]
"""Millions of tasks done, megabytes."""


def the_node_stays_as_it_is(
    stage: Stage, *, tasks: int, warm_up: int, slope_mb_max: float, leak_bytes: int = 0
) -> float:
    """Run many tasks, of which a tenth fail, and return the node's memory growth in MB per million tasks.

    After the warm-up, the growth must be below `slope_mb_max`. `leak_bytes` plants a leak of that size per task.
    """
    setup = ""
    if warm_up < _CACHE_FILLS_WITHIN_TASKS:
        setup += _SMALL_CACHE
    if leak_bytes:
        setup += _LEAK.format(leak_bytes=leak_bytes)
    (stage.folder / "memory_setup.py").write_text(setup)
    worker = stage.start("-c", "1", "-l", "critical", "-I", "memory_setup", new_interpreter=True)
    jobs = stage.jobs
    jobs.noop.delay()
    node, main = worker.node, worker.process.pid
    (child,) = eventually(lambda: worker.children)
    seen: dict[str, list[Sample]] = {"node": [], "main": [], "child": []}
    sent = 0
    sample_every = max(_BATCH, (tasks - warm_up) // _SAMPLES)
    sample_at = warm_up
    while sent < tasks:
        with jobs.app.batch():
            for number in range(_BATCH):
                if number % _FAILS_EVERY:
                    jobs.noop.delay()
                else:
                    jobs.fail.apply_async(("planned",), ignore_result=True)
        sent += _BATCH
        eventually(lambda: stage.waiting() < _BACKLOG, 60)
        if sent >= sample_at:
            sample_at = sent + sample_every
            for name, pid in (("node", node), ("main", main), ("child", child)):
                seen[name].append((sent / 1e6, anonymous_mb(pid)))
    eventually(lambda: stage.waiting() == 0, 60)
    slopes = {name: slope(samples) for name, samples in seen.items()}
    for name, samples in seen.items():
        print(f"{name}, MB:", " ".join(f"{megabytes:.1f}" for _, megabytes in samples))
        print(f"{name}: {samples[0][1]:.1f} MB, then {samples[-1][1]:.1f} MB: {slopes[name]:+.2f} MB per million tasks")
    # The samples are comparable only if no process was replaced.
    assert (worker.node, worker.children) == (node, [child]), stage.logs()
    assert not jobs.app.operations.failures.list(FailureFilter(dead=True, parked=True)).tasks
    assert slopes["node"] < slope_mb_max, f"the node grows by {slopes['node']:.2f} MB per million tasks"
    return slopes["node"]


def anonymous_mb(pid: int) -> float:
    """Return the anonymous memory of a process. ``smaps_rollup`` is exact, unlike the counters in ``status``."""
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
        if line.startswith("Anonymous:"):
            return int(line.split()[1]) / 1024
    raise AssertionError("the kernel does not tell Anonymous")


def slope(samples: Sequence[Sample]) -> float:
    """Return the Theil-Sen slope: the median over all pairs of samples, which resists outliers."""
    assert len(samples) > 5, "too few samples for a slope"
    return statistics.median((y2 - y1) / (x2 - x1) for (x1, y1), (x2, y2) in combinations(samples, 2))


def slope_mb_max(tasks: int, warm_up: int) -> float:
    """Return the allowed growth: 1 MB per million tasks, or more on a short run, where noise dominates."""
    return max(1.0, 2.0 * SCALE / ((tasks - warm_up) / 1e6))
