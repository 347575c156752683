"""Coroutine tasks whose class overrides `__call__` with a plain function.

Such a `__call__` is one of two kinds. A *bridge* runs the coroutine itself, for example with `asyncio.run`, and needs
`run` to return it. A *wrapper* is written for plain functions, for example a ``with`` block around `run`, and needs `run`
to return only when the body has ended. Both call `run` in the same way, so they are told apart by their code. See
``docs/adr/0036-coroutines-and-custom-call.md``.

`CustomCall` inspects that code once, and replaces the task's method `run` with a `_BlockingRun`, which behaves as that
kind of `__call__` needs. The local variables named ``run`` are something else: the worker's state of the current run.
"""

from __future__ import annotations

import inspect
import logging
import re
import sys
import warnings
import weakref
from collections.abc import Iterator
from contextlib import suppress
from functools import partial, update_wrapper
from itertools import pairwise
from types import CodeType, CoroutineType, FunctionType, MethodType
from typing import Any

from celeriac._client.protocols import TaskLike
from celeriac._core.execution.body import run_body
from celeriac._core.model.errors import CeleriacWarning, ImproperlyConfigured
from celeriac._core.model.runs.context import get_worker_run
from celeriac._core.runtime.event_loop import process_loop, running_loop
from celeriac._core.system.interpreter import is_compiled

log = logging.getLogger("celeriac.worker")

_BRIDGE_NAMES = re.compile(
    r"run_until_complete|run_coro|run_a?sync|async_?to_?sync|iscoroutine$|isawaitable|anyio|uvloop|(?-i:^Runner$)",
    re.IGNORECASE,
)
"""The names whose use in the code of a `__call__` shows that it runs the coroutine itself."""
_DEPTH_MAX = 2
"""How many levels of helper functions below `__call__` are searched."""


class CustomCall:
    """A callable that runs a coroutine task through the `__call__` of its class."""

    def __init__(self, task: TaskLike) -> None:
        self._task = task
        self._is_bridge: bool | None = None
        """Decided on first use, when the modules that `__call__` refers to are complete."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Return the result of `__call__`. Raises ImproperlyConfigured if the body would run after it has returned."""
        task = self._task
        run = get_worker_run()
        if run is None:  # `map` was called as a plain function
            return task(*args, **kwargs)

        if self._is_bridge is None:
            calls = [vars(cls)["__call__"] for cls in type(task).__mro__ if "__call__" in vars(cls)]
            self._is_bridge = any(_runs_coroutines(call, task, _DEPTH_MAX) for call in calls)
        if not isinstance(task.run, _BlockingRun):
            vars(task)["run"] = _BlockingRun.of(task, is_bridge=self._is_bridge)

        # `_BlockingRun` finds this tuple on the run. For a bridge, it adds each coroutine that it returns to `bodies`.
        bodies: list[Any] = []
        run.custom_call = (task, running_loop(), bodies)
        try:
            value = task(*args, **kwargs)
        finally:
            run.custom_call = None

        if _skips_body(task, value, bodies):
            if type(value) is CoroutineType:
                value.close()
            raise ImproperlyConfigured(
                f"task {task.name} is a coroutine, but the __call__ of its class returned before the body had started. "
                "Define it as `async def __call__`, and await self.run(...) in it"
            )
        return value


def warn_of_awaited_wrapper(task: TaskLike) -> None:
    """Warn if the task's ``async def __call__`` passes the call on to a plain one, which ends before the body starts.

    The `__call__` methods are followed from the task's class towards its bases, for as long as each calls the next.
    """
    calls = [vars(cls)["__call__"] for cls in type(task).__mro__ if "__call__" in vars(cls)]
    for outer, inner in pairwise(calls):
        if "__call__" not in getattr(getattr(outer, "__code__", None), "co_names", ()) or _is_ours(inner, task):
            return
        if not inspect.iscoroutinefunction(inner):
            text = (
                f"task {task.name}: {inner.__qualname__} returns before the body starts; define it as `async def` too"
            )
            warnings.warn(text, CeleriacWarning, stacklevel=2)
            return


def _skips_body(task: TaskLike, value: Any, bodies: list[Any]) -> bool:
    """Return whether `__call__` has ended without starting the body, by returning its coroutine or by dropping it.

    `value` is what `__call__` has returned, and `bodies` has the coroutines that `run` has given it. This function
    empties `bodies`.
    """
    unstarted = [weakref.ref(body) for body in bodies if _is_unstarted(body)]
    bodies.clear()
    # With `bodies` emptied, a dead weak reference shows that `__call__` has dropped the coroutine. A coroutine that
    # something else still holds may yet be run, for example by a loop on another thread.
    if any(body() is None or body() is value for body in unstarted):
        return True
    # `__call__` may also have returned a coroutine that is not in `bodies`: that of the body itself, or that of an
    # `async def __call__` in a base class, which would have run the body. Either is recognized by its code object.
    inner = [inspect.unwrap(task.run), *(vars(cls).get("__call__") for cls in type(task).__mro__)]
    return type(value) is CoroutineType and any(
        value.cr_code is getattr(function, "__code__", None) for function in inner
    )


def _is_unstarted(body: Any) -> bool:
    return type(body) is CoroutineType and inspect.getcoroutinestate(body) == inspect.CORO_CREATED


class _BlockingRun(partial):  # type: ignore[type-arg]
    """A task's `run`, which runs the coroutine to its end when a wrapper calls it, and records it for a bridge.

    It is a `partial` so that `inspect.iscoroutinefunction` still recognizes it.
    """

    task: TaskLike
    is_bridge: bool
    has_warned = False

    @classmethod
    def of(cls, task: TaskLike, *, is_bridge: bool) -> _BlockingRun:
        """Return the replacement for the task's `run`."""
        body = task.run
        instance = cls(body.__func__, body.__self__) if inspect.ismethod(body) else cls(body)
        update_wrapper(instance, body)
        instance.task = task
        instance.is_bridge = is_bridge
        return instance

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Create the body's coroutine. For a wrapper, run it and return its value; for any other caller, return it."""
        value = super().__call__(*args, **kwargs)

        run = get_worker_run()
        # Outside a worker's `CustomCall`, this behaves like the original coroutine function.
        if run is None or run.run_coroutine is None or run.custom_call is None:
            return value
        task, loop, bodies = run.custom_call
        if task is not self.task:  # the call belongs to the `__call__` of another task
            return value

        if run.durable is not None:
            value = run.durable.await_as_body(value)
        if loop is not running_loop():  # it comes from another event loop than that of `__call__`
            return value

        if self.is_bridge:
            bodies.append(value)
            return value

        # The caller is a wrapper. It may have opened a transaction of Django, which the body's queries have to join.
        if (django := sys.modules.get("celeriac.app.django")) is not None:
            value = django.with_connections(django.connections.all(), value)
        if process_loop.is_shared and not process_loop.is_idle_here() and not self.has_warned:
            self.has_warned = True
            log.warning(
                "Task %s has a plain __call__, so in this pool it runs on another event loop than the receivers of "
                "worker_process_init and cannot use their connections; define `async def __call__`, or use prefork",
                self.task.name,
                extra={"action": "other_event_loop"},
            )

        return run_body(run, value)


def _runs_coroutines(function: Any, task: TaskLike, depth: int) -> bool:
    """Return whether a function, or one that it refers to, contains code that runs a coroutine."""
    # Not `isinstance`, which would evaluate a lazy proxy such as Flask's `current_app`.
    function = function.__func__ if type(function) in (staticmethod, classmethod, MethodType) else function
    if type(function) is not FunctionType or is_compiled(function) or _is_ours(function, task):
        return False
    if function.__module__ == "asyncio.runners":
        return True
    codes = list(_with_nested(function.__code__))
    names = {name for code in codes for name in code.co_names}
    if any(code.co_flags & inspect.CO_COROUTINE for code in codes) or any(map(_BRIDGE_NAMES.search, names)):
        return True
    if not depth:
        return False
    return any(_runs_coroutines(referent, task, depth - 1) for referent in _referred_to(function, names, task))


def _referred_to(function: FunctionType, names: set[str], task: TaskLike) -> list[Any]:
    """Return the objects that a function may reach with these names: globals, closure cells and their attributes."""
    referents = [task, *(function.__globals__.get(name, sys.modules.get(name)) for name in names)]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not assigned yet
            referents.append(cell.cell_contents)
    for _ in range(2):  # for `self.runner.run`
        referents += [
            inspect.getattr_static(referent, name, None)
            for referent in referents
            if referent is not None
            for name in names
        ]
    return list({id(referent): referent for referent in referents}.values())


def _is_ours(function: Any, task: TaskLike) -> bool:
    """Return whether this is the task's body or a function of Celeriac, neither of which is a bridge."""
    is_body = any(function is getattr(run := vars(cls).get("run"), "__func__", run) for cls in type(task).__mro__)
    return is_body or str(function.__module__).partition(".")[0] in ("celeriac", "celery")


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_nested(constant)
