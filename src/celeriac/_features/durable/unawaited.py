"""Detection of durable calls that are never awaited.

Python only warns about such a coroutine, so the task would succeed without running the step.
"""

from __future__ import annotations

import inspect
import threading
from types import CoroutineType
from typing import Any, NamedTuple

from celeriac._features.durable.branches import current_caller


class UnawaitedCall(NamedTuple):
    """The coroutine that a function such as `durable.astep` returned."""

    coroutine: CoroutineType[Any, Any, Any]
    name: object
    caller: object
    """The thread or the asyncio task that created it."""

    @property
    def is_waiting(self) -> bool:
        """Whether it has been neither started nor cancelled."""
        return inspect.getcoroutinestate(self.coroutine) == inspect.CORO_CREATED

    @property
    def problem(self) -> str:
        """The error message for the missing ``await``."""
        function = f"durable.{self.coroutine.__name__}"
        return f"{function} was called but not awaited, so it has not run; write `await {function}(...)`"


class UnawaitedCalls:
    """The calls of one run that have not been awaited yet, in order of creation."""

    def __init__(self) -> None:
        self._calls: list[UnawaitedCall] = []
        self._lock = threading.Lock()

    def add(self, coroutine: CoroutineType[Any, Any, Any], name: object) -> None:
        """Register a call that the current thread or asyncio task has just created."""
        with self._lock:
            self._calls.append(UnawaitedCall(coroutine, name, current_caller()))

    def note_start(self) -> list[UnawaitedCall]:
        """Note that the caller starts a call, and return its earlier calls that have not started."""
        if not self._calls:  # as in every function, whose replay gets here for each call
            return []

        caller = current_caller()
        with self._lock:
            calls = self._calls
            index = next((position for position, call in enumerate(calls) if _is_running(call)), len(calls))
            earlier_calls = [call for call in calls[:index] if call.is_waiting]
            later_calls = calls[index + 1 :]
            if index < len(calls) and calls[index].caller is not caller:
                # Another asyncio task runs this call, as with `gather`. Later calls may be waiting for a semaphore.
                later_calls = [call for call in later_calls if call.caller is not calls[index].caller]
            self._calls = earlier_calls + later_calls
        return [call for call in earlier_calls if call.caller is caller]

    def waiting(self) -> list[UnawaitedCall]:
        """Return the calls that have not started, and that no other asyncio task is likely to start."""
        return [call for call in self._calls if call.is_waiting]


def _is_running(call: UnawaitedCall) -> bool:
    return inspect.getcoroutinestate(call.coroutine) == inspect.CORO_RUNNING
