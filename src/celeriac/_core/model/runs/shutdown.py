"""Whether the worker that runs tasks in this process is shutting down.

A request usually learns that from its run. But a thread that a task starts does not inherit the current run, so the
process keeps the fact as well.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager

STORE_WAIT_S = 25.0
"""How long a shutdown waits for a store if its grace period has no limit. The store may be gone for good."""

_checks: list[Callable[[], bool]] = []
"""One for each child that this process serves as. Only a worker that is embedded in a program can have several."""


def watch_shutdown(is_stopping: Callable[[], bool]) -> None:
    """Let `is_process_stopping` ask `is_stopping` until the process ends."""
    _checks.append(is_stopping)


@contextmanager
def watching_shutdown(is_stopping: Callable[[], bool]) -> Generator[None]:
    """Like `watch_shutdown`, for the block only, in a process that outlives its worker."""
    watch_shutdown(is_stopping)
    try:
        yield
    finally:
        _checks.remove(is_stopping)


def is_process_stopping() -> bool:
    """Return whether a worker that runs tasks in this process has begun to shut down."""
    return any(is_stopping() for is_stopping in _checks.copy())
