"""Logging of a forgotten ``await`` before a call such as `adelay` in a task.

Python's own warning appears once in a process, names no task, and gives the line that drops the coroutine, which is not
that of the call if a variable has held it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial, update_wrapper
from types import CoroutineType, MethodType
from typing import Any, TypeVar, cast

from celeriac._core.logs import tasks as log_tasks
from celeriac._core.model.runs.context import Run, get_worker_run, peek_run

F = TypeVar("F", bound=Callable[..., Any])


def logged_unless_awaited(method: F) -> F:
    """Decorate a coroutine method, so that each call that a task makes and never awaits is logged."""
    return cast("F", update_wrapper(_WatchedMethod(method), method))


class _WatchedMethod(partial):  # type: ignore[type-arg]
    """A `partial`, so that `inspect.iscoroutinefunction` recognizes it. Outside a task it gives the plain method."""

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return self.func
        return MethodType(self.func if peek_run() is None else self, instance)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        coroutine = self.func(*args, **kwargs)
        run = get_worker_run() or peek_run()
        caller = sys._getframe(1)  # noqa: SLF001 - documented
        if run is None or caller.f_globals.get("__name__", "").startswith("celeriac."):
            return coroutine
        watched: Any = _WatchedCall(run, coroutine, caller.f_code.co_filename, caller.f_lineno).start()
        watched.__qualname__ = coroutine.__qualname__
        return watched


class _WatchedCall:
    """One call, which is logged if it is discarded before its start."""

    def __init__(self, run: Run, coroutine: CoroutineType[Any, Any, Any], file: str, line: int) -> None:
        self._run = run
        self._coroutine = coroutine
        self._file = file
        self._line = line
        self._has_started = False

    async def start(self) -> Any:
        """Make the call."""
        self._has_started = True
        return await self._coroutine

    def __del__(self) -> None:
        if not self._has_started:
            self._coroutine.close()  # Python warns of the outer coroutine already
            log_tasks.call_not_awaited(self._run, self._coroutine.__name__, self._file, self._line)
