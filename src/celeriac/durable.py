"""Steps and waits for tasks with ``durable=True``.

A durable task records each finished step and gives up its slot while it waits. When it starts again, its body runs from
the top, and recorded steps return their values instead of running. Each call has a name that is unique within the task.

In eager mode and in plain calls nothing is recorded: steps are plain calls, `sleep` returns at once, `call` applies its
signature, and `wait_for` raises RuntimeError.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache, partial
from typing import Any, Concatenate, ParamSpec, TypeVar, overload

import msgspec

from celeriac.app.durable import DurableRun
from celeriac.app.task import TaskBase
from celeriac.canvas import Signature
from celeriac.canvas.children import result_as_annotated
from celeriac.canvas.mapping import as_node
from celeriac.client.blocking import run_in_thread
from celeriac.core.durable import StepKind, check_name
from celeriac.core.durations import seconds_of
from celeriac.model.context import get_current_run
from celeriac.model.durable import Suspended
from celeriac.model.errors import JournalLost, WaitTimeout
from celeriac.model.introspection import resolved_hints, signature_of
from celeriac.result import allow_join_result
from celeriac.runtime.event_loop import running_loop
from celeriac.wire.arguments import may_name_models
from celeriac.wire.converters import Converter, make_converter
from celeriac.wire.headers import aware

__all__ = [
    "JournalLost",
    "Suspended",
    "WaitTimeout",
    "acall",
    "aloop",
    "asleep",
    "astep",
    "await_for",
    "call",
    "done",
    "loop",
    "sleep",
    "step",
    "wait_for",
]

P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C")

When = float | timedelta | datetime
"""Seconds or a timedelta from now, or a time. A naive datetime is in UTC."""

_END: Any = object()
_WAIT_S_MAX = 100 * 365 * 86400.0


def step(name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call `function` with the arguments and record its value, unless a step of this name is recorded.

    A step that is interrupted by a kill runs again. An exception is recorded only if the body catches it and makes
    another durable call.

    Returns:
        The value as the result serializer decodes it. Models are rebuilt from the function's return annotation.

    Raises:
        RuntimeError: The caller is not the body of a durable task, or is on an event loop.
        ValueError: The name is invalid or was used before, or the task has too many steps.
    """
    run = _current(name, "step")
    if run is None:
        return function(*args, **kwargs)
    if run.enter(name, "step"):
        _save(run)
        with run.running(name, "step") as record:
            value = _enclosed(run, partial(function, *args, **kwargs))
            if inspect.iscoroutine(value):
                value.close()
                raise TypeError(run.describe(name, "its function is a coroutine function; use durable.astep"))
            record(value)
            run.save()
    return typing.cast("R", run.value_of(name, _converters(function)[0]))


async def astep(name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Await a coroutine function as a step. See `step`. Several steps may be awaited concurrently."""
    run = _current(name)
    if run is None:
        return await function(*args, **kwargs)
    if run.enter(name, "step"):
        await _asave(run)
        with run.running(name, "step") as record:
            record(await _aenclosed(run, partial(function, *args, **kwargs)))
            await run_in_thread(run.save)
    return typing.cast("R", run.value_of(name, _converters(function)[0]))


def loop(
    name: str, function: Callable[Concatenate[C | None, P], Iterator[C]], /, *args: P.args, **kwargs: P.kwargs
) -> None:
    """Run a generator to its end, and continue after its last cursor if the task starts again.

    The cursor is saved at most once a second, and when the generator raises or the task is suspended. After a kill, the
    items since then are repeated. Raises like `step`.

    Args:
        name: The name of the loop.
        function: A generator function. Its first argument is the last cursor, or None at first. It yields a cursor after
            the work on each item.
        args: Its further arguments.
        kwargs: Its keyword arguments.
    """
    run = _current(name, "loop")
    if run is None:
        for _ in function(None, *args, **kwargs):
            pass
        return
    if run.enter(name, "loop"):
        _save(run)
        with run.running(name, "loop") as record:
            items = _Items(lambda: iter(function(run.cursor_of(name, _converters(function)[1]), *args, **kwargs)))
            try:
                while (cursor := _enclosed(run, lambda: next(items.begin_item(), _END))) is not _END:
                    items.is_in_item = False
                    run.advance(name, cursor)
                    _save(run)
                    run.pause_if_due(own_steps=1)
            finally:
                if inspect.isgenerator(items.iterator):
                    items.iterator.close()
            record(None)
            run.save()
    run.value_of(name, None)


async def aloop(
    name: str, function: Callable[Concatenate[C | None, P], AsyncIterator[C]], /, *args: P.args, **kwargs: P.kwargs
) -> None:
    """Run an asynchronous generator to its end. See `loop`."""
    run = _current(name)
    if run is None:
        async for _ in function(None, *args, **kwargs):
            pass
        return
    if run.enter(name, "loop"):
        await _asave(run)
        with run.running(name, "loop") as record:
            items = _Items(lambda: aiter(function(run.cursor_of(name, _converters(function)[1]), *args, **kwargs)))
            try:
                while (cursor := await _aenclosed(run, lambda: anext(items.begin_item(), _END))) is not _END:
                    items.is_in_item = False
                    run.advance(name, cursor)
                    await _asave(run)
                    run.pause_if_due(own_steps=1)
            finally:
                if inspect.isasyncgen(items.iterator):
                    await items.iterator.aclose()  # pyright: ignore[reportGeneralTypeIssues] - narrowed to Never
            record(None)
            await run_in_thread(run.save)
    run.value_of(name, None)


def sleep(name: str, until: When, /) -> None:
    """Suspend the task for some seconds or a timedelta, or until a datetime. A naive datetime is in UTC.

    The deadline is fixed when the task first gets here. Raises like `step`, and ValueError for a negative or infinite
    duration.
    """
    if run := _wait(_current(name, "sleep"), name, "sleep", until, None):
        _save(run)


async def asleep(name: str, until: When, /) -> None:
    """Suspend a coroutine task. See `sleep`."""
    if run := _wait(_current(name), name, "sleep", until, None):
        await _asave(run)


@overload
def wait_for(name: str, kind: type[R], /, *, timeout: When | None = None) -> R: ...
@overload
def wait_for(name: str, kind: Any = ..., /, *, timeout: When | None = None) -> Any: ...
def wait_for(name: str, kind: Any = Any, /, *, timeout: When | None = None) -> Any:
    """Return the value of an event that `AsyncResult.notify` sends, and suspend the task until it has arrived.

    Args:
        name: The name of the event.
        kind: The type of its value, such as a model. A value that does not fit fails the task.
        timeout: Seconds, a timedelta or a datetime. None waits without a limit.

    Raises:
        WaitTimeout: The event has not arrived in time. Other errors are those of `sleep`.
    """
    run, convert = _event_wait(_current(name, "wait_for"), name, kind, timeout)
    _save(run)
    return run.value_of(name, convert)


@overload
async def await_for(name: str, kind: type[R], /, *, timeout: When | None = None) -> R: ...
@overload
async def await_for(name: str, kind: Any = ..., /, *, timeout: When | None = None) -> Any: ...
async def await_for(name: str, kind: Any = Any, /, *, timeout: When | None = None) -> Any:
    """Wait for an event in a coroutine task. See `wait_for`."""
    run, convert = _event_wait(_current(name), name, kind, timeout)
    await _asave(run)
    return run.value_of(name, convert)


def call(name: str, signature: Signature[R], /) -> R:
    """Send a task or a workflow once, suspend this task until it has ended, and return its result.

    Raises:
        Exception: The error of the workflow: that of its task, or ChordError for a group. If it leaves the body, a retry
            of this task sends the workflow again. Other errors are those of `step` and `apply_async`.
    """
    run = _current(name, "call")
    if run is None:
        return _applied(signature)
    convert = _call(run, name, signature)
    _save(run)
    return typing.cast("R", run.value_of(name, convert))


async def acall(name: str, signature: Signature[R], /) -> R:
    """Call a task or a workflow from a coroutine task. See `call`."""
    run = _current(name)
    if run is None:
        return await run_in_thread(partial(_applied, signature))
    convert = _call(run, name, signature)
    await _asave(run)
    return typing.cast("R", run.value_of(name, convert))


def done(name: str, /) -> bool:
    """Return whether a step of this name is recorded. New code can use it to recognize tasks that are further on."""
    run = _current(name)
    return run is not None and run.is_recorded(name)


class _Items(typing.Generic[R]):
    """The iterator of a loop. It starts again at the cursor if a framework rolls an item back and repeats it."""

    def __init__(self, start: Callable[[], R]) -> None:
        self._start = start
        self.iterator: R | None = None
        self.is_in_item = False

    def begin_item(self) -> R:
        if self.iterator is None or self.is_in_item:
            self.iterator = self._start()
        self.is_in_item = True
        return self.iterator


def _current(name: str, blocking_call: str = "") -> DurableRun | None:
    """Check a durable call, and return its run: None in eager mode and in a plain call."""
    run = get_current_run()
    if run is None or not run.task.durable:
        caller = "no task is running in this thread" if run is None else f"task {run.task.name} lacks durable=True"
        raise RuntimeError(f"step {name!r:.220}: durable calls belong in the body of a durable task, but {caller}")
    try:
        check_name(name)
    except ValueError as error:
        raise ValueError(f"task {run.task.name}, step {name!r:.220}: {error}") from None
    if not isinstance(run.durable, DurableRun):
        return None
    if blocking_call and running_loop() is not None:
        advice = f"durable.{blocking_call} would block the event loop; await durable.a{blocking_call}"
        raise RuntimeError(run.durable.describe(name, advice))
    return run.durable


def _save(run: DurableRun) -> None:
    if run.has_changes:
        run.save()


async def _asave(run: DurableRun) -> None:
    if run.has_changes:
        await run_in_thread(run.save)


def _enclosed(run: DurableRun, work: Callable[[], R]) -> R:
    """Do the work in the framework's context. Its transaction commits before the work is recorded."""
    integration = typing.cast("TaskBase[..., Any, Any]", run.task).app.integration
    return work() if integration is None else typing.cast("R", integration.run(run.task.request, work))


def _aenclosed(run: DurableRun, work: Callable[[], Awaitable[R]]) -> Awaitable[R]:
    integration = typing.cast("TaskBase[..., Any, Any]", run.task).app.integration
    return work() if integration is None else integration.arun(run.task.request, work)


def _wait(
    run: DurableRun | None, name: str, kind: StepKind, until: When | None, convert: Converter | None
) -> DurableRun | None:
    if run is not None and run.has_begun(name):
        until = 0  # it is not used, and a duration such as `due - now` has become negative
    try:
        wait_s = None if until is None or isinstance(until, datetime) else seconds_of(until)
        if (until is None and kind == "sleep") or (wait_s or 0) > _WAIT_S_MAX:
            raise ValueError(f"give seconds, a timedelta or a datetime within 100 years, not {until!r}")
    except (TypeError, ValueError, OverflowError) as error:
        current = get_current_run()
        raise ValueError(f"task {current and current.task.name}, step {name!r}: {error}") from None
    if run is not None and run.enter(name, kind):
        clock = run.task.app.times
        until_at = None if wait_s is None else clock.wall() + wait_s
        if isinstance(until, datetime):
            until_at = aware(clock.placed({"eta": until})["eta"]).timestamp()
        run.wait(name, kind, until_at, convert)
    return run


def _event_wait(
    run: DurableRun | None, name: str, kind: Any, timeout: When | None
) -> tuple[DurableRun, Converter | None]:
    convert = None if kind is Any else make_converter(kind) or partial(msgspec.convert, type=kind)
    if _wait(run, name, "wait_for", timeout, convert) is None or run is None:
        raise RuntimeError(
            f"step {name!r}: no event can reach a task in eager mode or a plain call; use celeriac.testing.Sandbox"
        )
    return run, convert


def _call(run: DurableRun, name: str, signature: Signature[Any]) -> Converter:
    if not isinstance(signature, Signature):
        raise TypeError(run.describe(name, f"give a signature such as task.s(), not {type(signature).__name__}"))
    node = as_node(signature)
    if run.enter(name, "call"):
        run.wait(name, "call", None, None, node)
    return partial(result_as_annotated, run.task.app, node)


def _applied(signature: Signature[R]) -> R:
    result: Any = signature.apply(throw=True)
    with allow_join_result():
        return typing.cast("R", [] if result is None else result.get())


def _converters(function: Any) -> tuple[Converter | None, Converter | None]:
    """Return the converters for the models in a function's return value and in its first parameter."""
    while isinstance(function, partial):
        function = function.func
    function = function.run if isinstance(function, TaskBase) else function
    if isinstance(function, type):
        return make_converter(function), None
    if not inspect.isroutine(function):
        function = getattr(type(function), "__call__", None) and function.__call__  # noqa: B004 - for its annotations
    plain = getattr(function, "__func__", function)
    return _read_converters(plain, plain is not function) if may_name_models(plain) else (None, None)


@lru_cache(maxsize=1024)
def _read_converters(function: Callable[..., Any], is_method: bool) -> tuple[Converter | None, Converter | None]:
    hints = resolved_hints(function)
    first = None
    with suppress(TypeError, ValueError, IndexError):  # it has no such parameter
        first = hints.get([*signature_of(function).parameters][is_method])
    return make_converter(hints.get("return")), make_converter(first)
