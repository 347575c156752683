"""The run of a process that has one slot.

A thread that a library starts does not inherit the current run. If its process runs one task at a time, the thread can
still tell which run it works for.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager

from celeriac._core.model.runs.context import Run

RunsOfSlot = Callable[[], Iterable[Run | None]]
"""Returns the runs of a slot. It has several while one waits for the result of another."""

_slots: list[RunsOfSlot] = []
"""One for each child with one slot that this process serves as. Only an embedded worker can add several."""


@contextmanager
def watching_slot(runs_of_slot: RunsOfSlot) -> Generator[None]:
    """Let `only_run` see the one slot of a child, for the block."""
    _slots.append(runs_of_slot)
    try:
        yield
    finally:
        _slots.remove(runs_of_slot)


def only_run() -> Run | None:
    """Return the run of this process if it has one slot and one run, and otherwise None."""
    slots = _slots.copy()
    if len(slots) != 1:
        return None
    runs = [run for run in slots[0]() if run is not None]
    return runs[0] if len(runs) == 1 else None
