"""The durable calls of a coroutine that were made, and are not yet awaited.

Python only warns of a coroutine that nobody awaits. The task would go on, and succeed without that step.
"""

from __future__ import annotations

import inspect
import threading
from types import CoroutineType
from typing import Any, NamedTuple

from celeriac.app.durable.branches import current_caller


class UnawaitedCall(NamedTuple):
    """The result of a function such as `durable.astep`."""

    coroutine: CoroutineType[Any, Any, Any]
    name: object
    caller: object
    """The thread or the asyncio task that has made it."""

    @property
    def is_waiting(self) -> bool:
        """Whether it has been neither started nor cancelled."""
        return inspect.getcoroutinestate(self.coroutine) == inspect.CORO_CREATED

    @property
    def problem(self) -> str:
        """The text of the error for it."""
        function = f"durable.{self.coroutine.__name__}"
        return f"{function} was called but not awaited, so it has not run; write `await {function}(...)`"


class UnawaitedCalls:
    """Those of one run, in the order in which they were made."""

    def __init__(self) -> None:
        self._calls: list[UnawaitedCall] = []
        self._lock = threading.Lock()

    def add(self, coroutine: CoroutineType[Any, Any, Any], name: object) -> None:
        """Note a call that the caller has just made."""
        with self._lock:
            self._calls.append(UnawaitedCall(coroutine, name, current_caller()))

    def note_start(self) -> list[UnawaitedCall]:
        """Note that the caller starts a call, and return its earlier calls that still wait."""
        caller = current_caller()
        with self._lock:
            calls = self._calls
            index = next((position for position, call in enumerate(calls) if _is_running(call)), len(calls))
            earlier_calls = [call for call in calls[:index] if call.is_waiting]
            later_calls = calls[index + 1 :]
            if index < len(calls) and calls[index].caller is not caller:
                # It was handed to another task, as by `gather`. Those after it may be waiting for a semaphore.
                later_calls = [call for call in later_calls if call.caller is not calls[index].caller]
            self._calls = earlier_calls + later_calls
        return [call for call in earlier_calls if call.caller is caller]

    def waiting(self) -> list[UnawaitedCall]:
        """Return the calls that still wait, and that no other task is likely to start."""
        return [call for call in self._calls if call.is_waiting]


def _is_running(call: UnawaitedCall) -> bool:
    return inspect.getcoroutinestate(call.coroutine) == inspect.CORO_RUNNING
