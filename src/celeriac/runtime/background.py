"""Calls on a thread of their own, for a caller that cannot interrupt them and must not wait for long."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

T = TypeVar("T")


def run_within(timeout_s: float, call: Callable[[], T], name: str) -> Future[T]:
    """Start ``call()`` on a daemon thread, and return its future once it is done or `timeout_s` has passed.

    If no thread can be started, as while the interpreter shuts down, the call is made in the caller's thread.
    """
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as exc:  # noqa: BLE001 - raised by the future
            future.set_exception(exc)

    try:
        threading.Thread(target=run, name=name, daemon=True).start()
    except RuntimeError:
        run()
    wait([future], timeout_s)
    return future
