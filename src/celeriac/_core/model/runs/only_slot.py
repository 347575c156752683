"""The run of a process that has one slot.

A thread that a library starts does not inherit the current run. If its process runs one task at a time, the thread
works for the run that has started it, directly or through other threads. It works for no later run: a thread may outlive
its run, and still be busy with the data of that call. With several slots, even the run that has started a thread says
nothing, because the thread of a shared executor takes the work of them all.

Python does not record who has started a thread, so `Thread.start` is wrapped. A run without threads pays nothing for
that, whereas listing the threads at the start of each run would cost every task.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from functools import cache, wraps
from typing import Any
from weakref import WeakSet

from celeriac._core.model.runs.context import Run, peek_run

RunsOfSlot = Callable[[], Iterable[Run | None]]
"""Returns the runs of a slot. It has several while one waits for the result of another."""

_slots: list[RunsOfSlot] = []
"""One for each child with one slot that this process serves as. Only an embedded worker can add several."""


@contextmanager
def watching_slot(runs_of_slot: RunsOfSlot) -> Generator[None]:
    """Let `run_of_thread` see the one slot of a child, for the block."""
    _watch_thread_starts()
    _slots.append(runs_of_slot)
    try:
        yield
    finally:
        _slots.remove(runs_of_slot)


def run_of_thread() -> Run | None:
    """Return the run of this process if it has one slot and one run, and the calling thread works for that run."""
    runs = _runs_of_only_slot()
    return runs[0] if len(runs) == 1 and _works_for(runs[0]) else None


def _runs_of_only_slot() -> list[Run]:
    slots = _slots.copy()
    return [run for run in slots[0]() if run is not None] if len(slots) == 1 else []


def _works_for(run: Run) -> bool:
    """Return whether the caller has the context of `run` or, if it has that of no run, is one of its threads."""
    current = peek_run()
    if current is None:
        return run.started_threads is not None and threading.current_thread() in run.started_threads

    while current is not None and current is not run:
        current = current.parent
    return current is run


@cache
def _watch_thread_starts() -> None:
    """Enter each thread in the run that starts it. This is never undone, because a tracer may wrap the method again."""
    start = threading.Thread.start

    @wraps(start)
    def start_for_run(thread: threading.Thread, *args: Any, **kwargs: Any) -> None:
        for run in filter(_works_for, _runs_of_only_slot()):
            if run.started_threads is None:
                run.started_threads = WeakSet()
            run.started_threads.add(thread)
        start(thread, *args, **kwargs)

    threading.Thread.start = start_for_run  # type: ignore[assignment]
