"""Writes that a full store should still accept.

Only workers can free the memory of a store that a backlog has filled. The few small writes without which accepted work
cannot go on, such as the message that wakes a durable task, are therefore made within `essential_writes`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar

_is_essential: ContextVar[bool] = ContextVar("celeriac_essential", default=False)

is_essential: Callable[[], bool] = _is_essential.get
"""Return whether the caller is within `essential_writes`."""


@contextmanager
def essential_writes() -> Generator[None]:
    """Within the block, a Redis at ``maxmemory`` accepts messages, values, sorted keys and intermediate states."""
    token = _is_essential.set(True)
    try:
        yield
    finally:
        _is_essential.reset(token)
