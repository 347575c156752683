"""Calls on a thread of their own, for a caller that cannot interrupt them and must not wait for long."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from celeriac._core.model.runs.shield import shielded

T = TypeVar("T")


def run_within(timeout_s: float, call: Callable[[], T], name: str) -> Future[T]:
    """Start ``call()`` on a daemon thread, and return its future once it is done or `timeout_s` has passed.

    If no thread can be started, as while the interpreter shuts down, the call is made in the caller's thread.
    """
    future: Future[T] = Future()
    running = threading.Lock()  # unlike a condition, a plain lock survives a time limit that interrupts the wait
    running.acquire()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as exc:  # noqa: BLE001 - raised by the future
            future.set_exception(exc)
        running.release()

    if not _start(run, name):
        run()
    running.acquire(timeout=max(timeout_s, 0.0))
    return future


@shielded
def _start(target: Callable[[], None], name: str) -> bool:
    try:
        threading.Thread(target=target, name=name, daemon=True).start()
    except RuntimeError:
        return False
    return True
