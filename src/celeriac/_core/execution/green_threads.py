"""Real threads and timers in a process that gevent or eventlet may have patched."""

from __future__ import annotations

import _thread
import importlib
import sys
from collections.abc import Callable
from typing import Any

from celeriac._core.system.processes import has_green_threads


def real_thread_function(name: str) -> Any:
    """Return a function of the module `_thread` as it is without a patch."""
    if not has_green_threads():
        return getattr(_thread, name)
    if _is_gevent():
        return sys.modules["gevent.monkey"].get_original("_thread", name)
    return getattr(importlib.import_module("eventlet.patcher").original("_thread"), name)


def call_in_hub(delay_s: float, function: Callable[[], None]) -> Any:
    """Have the hub of a patched process call `function` after a delay. Return the function that cancels this."""
    if _is_gevent():
        timer = sys.modules["gevent"].get_hub().loop.timer(delay_s)
        timer.start(function, update=True)  # the hub's time is that of its last iteration
        return timer.close
    return importlib.import_module("eventlet.hubs").get_hub().schedule_call_global(delay_s, function).cancel


def _is_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))
