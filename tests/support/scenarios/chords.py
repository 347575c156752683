"""Chords whose workers are killed: each body is begun once, whatever has become of the parts."""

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
from support.waiting import eventually
from support.workers import Worker, children_of, lines, stop_well

FAILS_EACH = 5
"""Every so many chords one has a part that fails."""
WAIT_S = 60.0
_PER_PART_S = 0.01
"""No part takes longer, however busy the machine is."""
_MB_MIN = 8.0
"""What the memory of processes grows by in any case."""


def every_chord_fires_once(
    flows: Any, start: Callable[..., Worker], folder: Path, chords: int, width: int, kills: int
) -> None:
    """Parts retry, fail, and are killed with their workers; all bodies complete, or fail and say whose fault it was."""
    workers = [start("-c", "2"), start("-c", "2")]
    chance = random.Random(7)
    bodies = []
    with flows.app.batch():
        for number in range(chords):
            header = [flows.part.s(number, index, index == 1 and number % FAILS_EACH == 0) for index in range(width)]
            bodies.append(chord(header)(flows.gather.s(number).on_error(flows.on_error.s())))
    for kill in range(1, kills + 1):
        wanted = kill * chords * width // (kills + 1)
        eventually(lambda wanted=wanted: _noted(folder / "parts") >= wanted, WAIT_S)
        worker = workers[kill % 2]
        if kill % 4 == 0:  # all of a worker at once, and another in its place
            worker.kill_all()
            workers[kill % 2] = start("-c", "2")
        elif pids := children_of(worker.process.pid):  # its node, or one of its children
            with suppress(ProcessLookupError):
                os.kill(chance.choice(pids), signal.SIGKILL)
    # What asked for a retry runs behind all others, and the bodies behind that: no share of it takes longer than before.
    share = chords * width // (kills + 1)
    runs = chords * (width + sum(map(flows.asks_for_a_retry, range(width))))
    for wanted in (*range((kills + 1) * share, runs, share), runs):
        eventually(lambda wanted=wanted: _noted(folder / "parts") >= wanted, WAIT_S)
    failed = set()
    for number, body in enumerate(bodies):
        if number % FAILS_EACH:
            assert body.get(timeout=WAIT_S) == [[number, index] for index in range(width)]
            continue
        failed.add(body.id)
        error = body.get(timeout=WAIT_S, propagate=False)
        assert isinstance(error, ChordError)
        assert body.parent.results[1].id in str(error)
    eventually(lambda: set(lines(folder / "errors")) == failed, WAIT_S)
    stop_well(workers)
    begun = Counter(lines(folder / "bodies"))
    assert begun.keys() == {str(number) for number in range(chords) if number % FAILS_EACH}
    # What was killed before its end was committed has run again; nothing else has.
    assert sum(begun.values()) - len(begun) <= kills * 2


def _noted(path: Path) -> int:
    """How many lines there are. Counted while tasks run, so it must cost little, however many they are."""
    return path.read_bytes().count(b"\n") if path.exists() else 0


def a_wide_chord_costs_as_much_per_task_as_a_narrow_one(flows: Any, worker: Worker, width: int) -> None:
    """Ten times the parts take no more than twenty times the time, and of memory in any process of the worker."""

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
    assert many_mb < 20 * max(few_mb, _MB_MIN)


def _peaks_mb(worker: Worker) -> dict[int, float]:
    """The most memory that each process has had."""
    found = {}
    for pid in (worker.process.pid, *children_of(worker.process.pid)):
        with suppress(OSError):
            status = Path(f"/proc/{pid}/status").read_text()
            found[pid] = int(status.partition("VmHWM:")[2].split()[0]) / 1024
    return found
