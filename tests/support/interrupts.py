"""Interrupting a call at a chosen line, as a soft time limit would."""

from __future__ import annotations

import gc
import inspect
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import celeriac
from celeriac import exceptions
from celeriac._core.model.errors import SoftTimeLimitExceeded
from celeriac._core.model.runs.shield import shields

PACKAGE = Path(celeriac.__file__).parent
TRACED_PATHS = (
    *(f"{PACKAGE / package}{os.sep}" for package in ("adapters", "_client", "_core/runtime", "_features", "worker")),
    threading.__file__,
)
LINES_MAX = 3000
WAIT_S = 10


class Breaker:
    """A trace function that raises SoftTimeLimitExceeded at the start of the nth traced line."""

    def __init__(self, at: int) -> None:
        self.lines = 0
        self.at = at

    def __call__(self, frame: FrameType, event: str, _arg: Any) -> Any:
        if not frame.f_code.co_filename.startswith(TRACED_PATHS):
            return None
        if event == "line" and is_first_of_line(frame.f_code, frame.f_lineno, frame.f_lasti):
            self.lines += 1
            if self.lines == self.at:
                if not shields.mine.inside:
                    raise SoftTimeLimitExceeded
                shields.mine.pending_interrupt = SoftTimeLimitExceeded()
        return self


def is_first_of_line(code: CodeType, line: int, offset: int) -> bool:
    """Return False on exit from a ``with`` block, where a line event fires but no signal handler can run."""
    return offset == min(start for start, _, number in code.co_lines() if number == line)


def broken_at(line: int, call: Callable[[], Any]) -> bool:
    """Interrupt `call` at its nth traced line. Return False if it runs fewer lines."""
    breaker = Breaker(line)
    before = sys.gettrace()
    gc.disable()  # finalizers of other tests' garbage must not be traced as part of this call
    sys.settrace(breaker)
    try:
        # A trace function that raises in an `except` clause leaves that exception as the one being handled, and later
        # tests would see it as the context of theirs. A generator has an exception state of its own, which ends with it.
        list(call() for _ in range(1))  # noqa: C400
    except (SoftTimeLimitExceeded, exceptions.TimeoutError):
        pass
    finally:
        sys.settrace(before)
        gc.enable()
    assert sys.exc_info() == (None, None, None)
    assert shields.mine.inside == 0
    shields.mine.close()
    return breaker.lines >= line


def interrupted_everywhere(call: Callable[[], Any], check: Callable[[], Any]) -> int:
    """Repeat `call` with a KeyboardInterrupt at each place of an adapter where Python can raise one; return their number.

    These are the beginning of a function and the return of a builtin. After each, another thread runs `check`.
    """
    seen: set[object] = set()

    def interrupt(frame: FrameType, event: str, _arg: Any) -> None:
        if frame.f_code.co_flags & inspect.CO_GENERATOR:  # closing one also counts as a call
            return
        place = (frame.f_code, frame.f_lasti, frame.f_back and frame.f_back.f_lineno)
        if event in {"call", "c_return"} and frame.f_code.co_filename.startswith(TRACED_PATHS[0]) and place not in seen:
            seen.add(place)
            raise KeyboardInterrupt

    while True:
        count = len(seen)
        sys.setprofile(interrupt)
        try:
            with suppress(KeyboardInterrupt):
                call()
        finally:
            sys.setprofile(None)
        if len(seen) == count:
            return count
        on_another_thread(check)


def on_another_thread(call: Callable[[], Any]) -> Any:
    """Run `call` on another thread and return its result. Fail after `WAIT_S`."""
    results: list[Any] = []
    thread = threading.Thread(target=lambda: results.append(call()), daemon=True)
    thread.start()
    thread.join(WAIT_S)
    assert results, f"something is held for ever: {call}"
    return results[0]
