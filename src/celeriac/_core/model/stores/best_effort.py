"""Writes to the state store whose caller goes on if they fail.

A store that waits for replicas refuses writes while they are absent, although its master works. That is right for a
caller that repeats the write or reports the error. A caller that only logs the error would lose its write for certain,
whereas the master loses it only in a failover. Such a caller makes its writes within `best_effort_writes`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar

_is_best_effort: ContextVar[bool] = ContextVar("celeriac_best_effort", default=False)

is_best_effort: Callable[[], bool] = _is_best_effort.get
"""Return whether the caller is within `best_effort_writes`."""


@contextmanager
def best_effort_writes() -> Generator[None]:
    """Within the block, a write to the state store is made, and returns, even if no replica confirms it."""
    token = _is_best_effort.set(True)
    try:
        yield
    finally:
        _is_best_effort.reset(token)
