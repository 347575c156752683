"""The effect of many delayed tasks, or of slow imports, on a worker."""

from __future__ import annotations

import time
from pathlib import Path

from support.scenarios.stage import Stage
from support.waiting import SCALE, eventually

_WEEK_S = 7 * 86400.0


def delayed_tasks_use_no_worker_memory(stage: Stage, *, tasks: int, watched_s: float, growth_kib_max: int) -> None:
    """Many tasks that are due next week stay in the store, and affect neither a worker's memory nor its startup."""
    jobs = stage.jobs
    before_s = _start_s(stage)
    for start in range(0, tasks, 20_000):
        with jobs.app.batch():
            for number in range(start, min(start + 20_000, tasks)):
                jobs.noop.apply_async(countdown=_WEEK_S + number / 100)
    # On a broker that Celery clients can share, they may count as ready until a worker moves them to the delayed set.
    assert stage.waiting() == tasks
    after_s = _start_s(stage)
    assert after_s < before_s * 2 + 1.0 * SCALE, f"start took {before_s:.2f} s, then {after_s:.2f} s"
    worker = stage.start("-c", "1", new_interpreter=True)
    eventually(lambda: stage.count("due") == tasks, 10 + tasks / 10_000)
    assert [jobs.add.delay(number, 1).get(timeout=10 * SCALE) for number in range(50)] == list(range(1, 51))
    settled_kib = _anonymous_kib(worker.node)
    ends_at = time.monotonic() + watched_s
    number = 0
    while time.monotonic() < ends_at:
        number += 1
        assert jobs.add.delay(number, 1).get(timeout=10 * SCALE) == number + 1
    grown_kib = _anonymous_kib(worker.node) - settled_kib
    assert grown_kib < growth_kib_max, f"the node grew by {grown_kib} KiB"
    assert stage.count("due") == tasks
    assert stage.count("claimed") == 0
    assert worker.stop() == 0
    assert stage.count("due") == tasks


def _start_s(stage: Stage) -> float:
    """Start a worker twice, and return the shorter time until it was ready."""
    took: list[float] = []
    for _ in range(2):
        began_at = time.monotonic()
        worker = stage.start("-c", "1", new_interpreter=True)
        took.append(time.monotonic() - began_at)
        worker.stop()
    return min(took)


def _anonymous_kib(pid: int) -> int:
    """Return the anonymous resident memory of a process."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1])
    raise AssertionError("the kernel does not tell RssAnon")


def slow_imports_start_fine(stage: Stage, *, import_s: float) -> None:
    """With default timeouts, a worker starts even if its app is slow to import."""
    jobs = stage.jobs
    for start in ("fork", "exec"):
        began_at = time.monotonic()
        worker = stage.begin(
            "-c",
            "1",
            settings=[f"worker_start={start}"],
            environment={"JOBS_IMPORT_S": str(import_s)},
            new_interpreter=True,
        )
        result = jobs.trace.delay()
        worker.ready(import_s + 20)
        pids = eventually(lambda worker=worker: worker.children, 5)
        assert result.get(timeout=import_s * 2 + 20 * SCALE)
        assert time.monotonic() - began_at >= import_s
        assert worker.children == pids, "a child was replaced while it imported"
        assert worker.stop() == 0
