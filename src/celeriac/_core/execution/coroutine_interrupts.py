"""Raising an interrupt, such as that of a time limit or a termination, in a coroutine.

Between two slices of a coroutine, the thread runs the code of the event loop, and an exception that is raised there
would miss the coroutine. So the coroutine's asyncio task is cancelled instead, and a wrapper replaces the resulting
`CancelledError` with an exception that gives the cause.

That exception is also a `CancelledError`, so the standard library performs its usual cleanup, such as cancelling the
tasks of a group or releasing a lock.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from types import FrameType
from typing import TYPE_CHECKING, Any

from celeriac._core.model.errors import SoftTimeLimitExceeded, TaskError, WorkerTerminate
from celeriac._core.model.runs.shield import Shield
from celeriac._core.model.runs.task_exit import TerminateExit, TimeLimitExit

if TYPE_CHECKING:
    import asyncio

INTERRUPT_ERRORS = (SoftTimeLimitExceeded, TimeLimitExit, TerminateExit, WorkerTerminate)
"""The exceptions that may be raised in a task body from outside."""
_SLICING_MODULES = (__name__, "asyncio.events")
"""The modules whose code runs just before and after a slice of a coroutine."""


class InterruptibleCoroutine:
    """A coroutine wrapper, run by an `asyncio.Task`, that can be interrupted at an await.

    It adds no overhead until then, because `send` is the coroutine's own method.
    """

    __slots__ = ("_error", "coroutine", "send", "task")

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.coroutine = coroutine
        self._error: BaseException | None = None
        """The interrupt for which `break_in` has cancelled the asyncio task, until it is thrown into the coroutine."""
        self.send: Callable[[Any], Any] = coroutine.send
        self.task: asyncio.Task[Any] | None = None
        """The asyncio task that runs it, set after that task is created."""

    def break_in(self, error: BaseException) -> None:
        """Raise `error` at the coroutine's current await. Call it on the loop's thread while the coroutine is suspended."""
        if self.task is not None:
            self._error = error
            self.task.cancel()

    def release_references(self) -> None:
        """Break the reference cycles after completion, so that no garbage collection is needed."""
        self.task = None
        del self.send

    def throw(self, error: BaseException, value: object = None, traceback: object = None) -> Any:
        """Throw into the coroutine, replacing our own cancellation with the interrupt that caused it.

        An unstarted coroutine is started instead: code that cancels all tasks of a loop cannot mean a job that has not
        begun, and a coroutine that never starts would occupy its slot forever.
        """
        if inspect.getcoroutinestate(self.coroutine) == inspect.CORO_CREATED:
            while self._uncancel():
                pass
            return self.send(None)
        return self.coroutine.throw(self._reason_for(error))

    def close(self) -> None:
        """Close the coroutine, unless it has yet to start."""
        if inspect.getcoroutinestate(self.coroutine) != inspect.CORO_CREATED:
            self.coroutine.close()

    def __await__(self) -> Any:
        return self.coroutine.__await__()

    def _reason_for(self, error: BaseException) -> BaseException:
        """Return the exception to throw into the coroutine for `error`. A pending interrupt is used up by this."""
        from asyncio import CancelledError

        if isinstance(error, GeneratorExit):
            # From a future that the coroutine awaits. Thrown in, it would close the coroutine and leave no outcome.
            return TaskError("an awaited task or future raised GeneratorExit")
        reason = self._error
        if reason is None or not isinstance(error, CancelledError):
            return error
        self._error = None
        self._uncancel()
        return as_cancelled(reason)

    def _uncancel(self) -> int:
        """Withdraw one cancellation request and return how many remain. Python counts them from 3.11 on."""
        uncancel: Callable[[], int] | None = getattr(self.task, "uncancel", None)
        return 0 if uncancel is None else uncancel()


class ShieldedCoroutine(InterruptibleCoroutine):
    """An interruptible coroutine that other threads may interrupt only while its own code runs.

    Another thread interrupts with an asynchronous exception, which must not arrive in the code of the event loop. The
    thread's `Shield` holds such an exception back between `enter` and `leave`. The caller must have entered the shield
    before it runs the loop.
    """

    __slots__ = ("_shield",)

    def __init__(self, coroutine: Coroutine[Any, Any, Any], shield: Shield) -> None:
        super().__init__(coroutine)
        self._shield = shield
        self.send = self._send

    def throw(self, error: BaseException, value: object = None, traceback: object = None) -> Any:
        """Throw into the coroutine, replacing our own cancellation with the interrupt that caused it."""
        return self._run_slice(self.coroutine.throw, self._reason_for(error))

    def _send(self, value: Any) -> Any:
        return self._run_slice(self.coroutine.send, value)

    def _run_slice(self, call: Callable[[Any], Any], value: Any) -> Any:
        """Resume the coroutine with ``call(value)``, and allow interrupts only until it suspends again.

        The shield protects the code of the event loop, so it is left for the slice and entered again afterwards. An
        interrupt can also arrive in this method, where it would miss the coroutine. It is then thrown into the
        coroutine in another iteration of the loop below.
        """
        shield = self._shield
        depth = shield.inside

        while True:
            try:
                shield.leave()
                try:
                    return call(value)
                finally:
                    shield.enter()
            except INTERRUPT_ERRORS as error:
                shield.inside = depth
                if is_finished(self.coroutine):
                    raise

                # The interrupt arrived just before or after the coroutine's own code.
                call = self.coroutine.throw
                value = as_cancelled(error)


def as_cancelled(error: BaseException) -> BaseException:
    """Wrap `error` in an exception that is also a CancelledError. `unwrap_interrupt` reverses this."""
    if hasattr(error, "stands_for") or not isinstance(error, INTERRUPT_ERRORS):
        return error
    made = _class_of(next(kind for kind in INTERRUPT_ERRORS if isinstance(error, kind)))(*error.args)
    vars(made)["stands_for"] = error
    return made


def unwrap_interrupt(error: BaseException) -> BaseException:
    """Return the original interrupt if `error` wraps one, else `error` itself."""
    original = vars(error).get("stands_for")
    if not isinstance(original, BaseException):
        return error
    original.__cause__ = error.__cause__
    original.__context__ = error.__context__
    original.__suppress_context__ = error.__suppress_context__
    return original.with_traceback(error.__traceback__)


def is_between_slices(frame: FrameType | None) -> bool:
    """Return whether a signal has arrived in the code that resumes or reschedules the current task's coroutine.

    An exception there would miss the coroutine, which would then never run again.
    """
    while frame is not None and not frame.f_code.co_flags & inspect.CO_COROUTINE:
        if frame.f_globals.get("__name__") in _SLICING_MODULES:
            return True
        frame = frame.f_back
    return False


def is_finished(coroutine: Coroutine[Any, Any, Any]) -> bool:
    """Return whether the coroutine has finished."""
    return getattr(coroutine, "cr_frame", None) is None


_classes: dict[type[BaseException], type[BaseException]] = {}


def _class_of(kind: type[BaseException]) -> type[BaseException]:
    """Return a subclass of both `kind` and `CancelledError`, with the name of `kind`."""
    made = _classes.get(kind)
    if made is None:
        from asyncio import CancelledError

        names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__, "__doc__": kind.__doc__}
        bases: tuple[Any, ...] = (kind, CancelledError)
        made = type(kind.__name__, bases, names)
        _classes[kind] = made
    return made
