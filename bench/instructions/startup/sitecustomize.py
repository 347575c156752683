"""Stops the monotonic clock of a counted process, so that no timer falls due however slowly it runs.

Python imports this module at startup, because its folder is on the PYTHONPATH of those processes.
"""

from __future__ import annotations

import fcntl
import itertools
import os
import selectors
import threading
import time
from pathlib import Path

_TICK_S = 1e-7
"""The clock advances by this much at each reading, so that no duration is zero."""
_LONG_WAIT_S = 3600.0

_real_wait = threading.Event.wait
_real_select = selectors.DefaultSelector.select


def _extended(timeout_s: float | None) -> float | None:
    return _LONG_WAIT_S if timeout_s else timeout_s


def _wait(event: threading.Event, timeout: float | None = None) -> bool:
    if timeout and threading.current_thread().name == "emitter":
        # This thread sends a worker's events after a pause. The benchmark ends that pause by releasing a lock.
        with Path(os.environ["BENCH_EVENTS_LOCK"]).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
        return event.is_set()
    return _real_wait(event, _extended(timeout))


def _select(
    selector: selectors.DefaultSelector, timeout: float | None = None
) -> list[tuple[selectors.SelectorKey, int]]:
    return _real_select(selector, _extended(timeout))


time.monotonic = itertools.count(time.monotonic(), _TICK_S).__next__
threading.Event.wait = _wait
selectors.DefaultSelector.select = _select
