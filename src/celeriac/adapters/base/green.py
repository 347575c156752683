"""Timeouts in a process that gevent or eventlet has patched.

Whenever a greenlet waits for a server, the other greenlets run, and some may block for long without yielding. The
timeout of a single wait is safe, because a reply that has arrived goes before it. A deadline for several steps, as of a
connect and its login, is not: it can pass although the server has answered each step at once.
"""

from __future__ import annotations

import time

from celeriac._core.model.calls.policy import GREEN_POOLS
from celeriac._core.runtime.patching import is_patched

_STEP_MIN_S = 0.5


def is_green() -> bool:
    """Return whether the threads of this process are greenlets."""
    return any(map(is_patched, GREEN_POOLS))


def step_timeout_s(deadline: float) -> float:
    """Return how long the next step before a monotonic `deadline` may wait. At 0 or less, the time is up.

    In a green process a step always gets some time, so the caller must give up once a step has had no answer.
    """
    left_s = deadline - time.monotonic()
    if left_s < _STEP_MIN_S and is_green():
        return _STEP_MIN_S
    return left_s
