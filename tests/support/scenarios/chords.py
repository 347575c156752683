"""Chord scenarios: workers that are killed during the header, and very wide headers."""

from __future__ import annotations

import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from celeriac.canvas import chord
from celeriac.exceptions import ChordError
from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import Worker, children_of, lines, stop_well

FAILS_EVERY = 5
"""One in this many chords has a header task that fails."""
_PER_PART_S = 0.01
"""The time allowed for each header task, enough for a busy machine."""
_NOISE_MB = 8.0
"""Memory growth below this is noise."""


@never_rerun()
def every_chord_fires_once(
    flows: Any, start: Callable[..., Worker], folder: Path, chords: int, width: int, kills: int
) -> None:
    """Header tasks retry, fail and are killed. Every body completes, or fails with the id of the failed task."""
    workers = [start("-c", "2"), start("-c", "2")]
    chance = random.Random(7)
    bodies = []
    with flows.app.batch():
        for number in range(chords):
            header = [flows.part.s(number, index, index == 1 and number % FAILS_EVERY == 0) for index in range(width)]
            bodies.append(chord(header)(flows.gather.s(number).on_error(flows.on_error.s())))
    for kill in range(1, kills + 1):
        wanted = kill * chords * width // (kills + 1)
        eventually(lambda wanted=wanted: _count_lines(folder / "parts") >= wanted, WAIT_S)
        worker = workers[kill % 2]
        if kill % 4 == 0:  # kill a whole worker and replace it
            worker.kill_all()
            workers[kill % 2] = start("-c", "2")
        elif pids := children_of(worker.process.pid):  # its node, or one of its children
            with suppress(ProcessLookupError):
                os.kill(chance.choice(pids), signal.SIGKILL)
    # Retries queue behind the other header tasks, and bodies behind those. Wait in steps, each with its own timeout.
    share = chords * width // (kills + 1)
    runs = chords * (width + sum(map(flows.asks_for_a_retry, range(width))))
    for wanted in (*range((kills + 1) * share, runs, share), runs):
        eventually(lambda wanted=wanted: _count_lines(folder / "parts") >= wanted, WAIT_S)
    failed = set()
    for number, body in enumerate(bodies):
        if number % FAILS_EVERY:
            assert body.get(timeout=WAIT_S) == [[number, index] for index in range(width)]
            continue
        failed.add(body.id)
        error = body.get(timeout=WAIT_S, propagate=False)
        assert isinstance(error, ChordError)
        assert body.parent.results[1].id in str(error)
    eventually(lambda: set(lines(folder / "errors")) == failed, WAIT_S)
    stop_well(workers)
    begun = Counter(lines(folder / "bodies"))
    assert begun.keys() == {str(number) for number in range(chords) if number % FAILS_EVERY}
    # Only a body that was killed before its commit may run again.
    assert sum(begun.values()) - len(begun) <= kills * 2


def _count_lines(path: Path) -> int:
    """Count a file's lines cheaply, because this is polled while tasks run."""
    return path.read_bytes().count(b"\n") if path.exists() else 0


def a_wide_chord_costs_as_much_per_task_as_a_narrow_one(flows: Any, worker: Worker, width: int) -> None:
    """A header ten times as wide takes less than twenty times the time, and the memory in any worker process."""

    def spent(parts: int) -> tuple[float, float]:
        before, began = _peaks_mb(worker), time.monotonic()
        body = chord(flows.add.si(1, 1) for _ in range(parts))(flows.total.s())
        assert body.get(timeout=WAIT_S + _PER_PART_S * parts) == 2 * parts
        seconds, after = time.monotonic() - began, _peaks_mb(worker)
        return seconds, max(peak - before.get(pid, peak) for pid, peak in after.items())

    spent(10)
    (few_s, few_mb), (many_s, many_mb) = spent(width // 10), spent(width)
    print(f"{width // 10} parts: {few_s:.2f} s, {few_mb:.1f} MB; {width} parts: {many_s:.2f} s, {many_mb:.1f} MB")
    assert many_s < 20 * few_s
    assert many_mb < 20 * max(few_mb, _NOISE_MB)


def _peaks_mb(worker: Worker) -> dict[int, float]:
    """Return the peak RSS of each worker process."""
    peaks = {}
    for pid in (worker.process.pid, *children_of(worker.process.pid)):
        with suppress(OSError):
            status = Path(f"/proc/{pid}/status").read_text()
            peaks[pid] = int(status.partition("VmHWM:")[2].split()[0]) / 1024
    return peaks
