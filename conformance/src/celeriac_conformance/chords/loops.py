"""Chord store workloads that run concurrently in test threads or client processes."""

from __future__ import annotations

from collections.abc import Sequence

from celeriac._core.model.ports import ChordStore
from celeriac._core.model.workflows.chords import HeaderResult

_HOUR_S = 3600.0


def header_result(group: str, task: str, index: int | None, expires_s: float | None = _HOUR_S) -> HeaderResult:
    """Build a header result whose entry identifies its task."""
    return HeaderResult(group, task, index, entry_of(task), expires_s)


def entry_of(task: str) -> bytes:
    """Return the encoded result entry of a task."""
    return f'[1, "{task}", "SUCCESS", null]'.encode()


def add_results_on(
    store: ChordStore, groups: Sequence[str], first: int, size: int, stride: int
) -> list[tuple[str, str, int]]:
    """Record every header result of each chord, starting at index `first` and advancing by `stride`.

    Concurrent callers with different starting points record each result several times.

    Returns:
        A (chord id, task id, number of distinct entries) tuple for each call that completed a chord.
    """
    got: list[tuple[str, str, int]] = []
    for group in groups:
        for number in range(size):
            index = (first + number * stride) % size
            completed = store.add_result(header_result(group, f"{group}-{index}", index))
            if completed is not None:
                got.append((group, f"{group}-{index}", len(set(completed.entries))))
    return got
