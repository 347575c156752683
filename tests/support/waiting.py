"""Timeouts for tests, and waiting for a condition."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any

import pytest

SCALE = float(os.environ.get("CELERIAC_TEST_SCALE", "1"))
"""Multiplies every timeout; raise it on a slow or busy machine."""

MIN_WAIT_S = float(os.environ.setdefault("CELERIAC_TEST_MIN_WAIT_S", "15"))
"""No wait gives up sooner than this, so a busy machine changes no verdict. `make proof` sets it to 0 and runs the
integration tests again, which then also judge promptness. The conformance suites read the same variable."""

WAIT_S = 30 * SCALE
"""The timeout for something that is expected to happen, such as a task's result. It only detects hangs."""

_PAUSE_S_MIN = 0.005
_PAUSE_S_MAX = 0.25
_PAUSE_FACTOR = 4.0
"""Sleep four times as long as the check took, to leave CPU for the worker."""
_BACKOFF_FACTOR = 0.1
_BACKOFF_S_MAX = 0.05
"""Also sleep a tenth of the time waited so far, up to this. Each wakeup costs CPU, however cheap the check is."""


def limit_s(bound_s: float) -> float:
    """Return the time limit for something that should take less than `bound_s`, which is already scaled."""
    return max(bound_s, MIN_WAIT_S * SCALE)


def eventually(condition: Callable[[], Any], within_s: float = 10.0, what: str = "") -> Any:
    """Poll `condition` and return its first true value. Fail the test if there is none in time."""
    within_s = limit_s(within_s * SCALE)
    started_at = time.monotonic()
    while True:
        checked_at = time.monotonic()
        value = condition()
        if value:
            return value
        now = time.monotonic()
        if now - started_at > within_s:
            pytest.fail(f"did not come true within {within_s:g} s: {what or condition}")
        pause_s = min(_PAUSE_FACTOR * (now - checked_at), _PAUSE_S_MAX)
        backoff_s = min(_BACKOFF_FACTOR * (now - started_at), _BACKOFF_S_MAX)
        time.sleep(max(_PAUSE_S_MIN, pause_s, backoff_s))
