"""Calls during which `sys.exc_info` gives a chosen exception, as ``logger.exception`` requires."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import TypeVar

T = TypeVar("T")


def call_while_handling(error: BaseException, call: Callable[[], T]) -> T:
    """Return ``call()``, during which `error` is being handled."""
    frames = error.__traceback__
    context = error.__context__
    try:
        raise error
    except BaseException:  # noqa: BLE001 - raised on the line above
        _undo_raise(error, frames, context)
        return call()


async def await_while_handling(error: BaseException | None, awaitable: Awaitable[T]) -> T:
    """Await `awaitable` while `error`, if there is one, is being handled."""
    if error is None:
        return await awaitable
    frames = error.__traceback__
    context = error.__context__
    try:
        raise error
    except BaseException:  # noqa: BLE001 - raised on the line above
        _undo_raise(error, frames, context)
        return await awaitable


def _undo_raise(error: BaseException, frames: TracebackType | None, context: BaseException | None) -> None:
    # A class may forbid plain assignment, as a frozen dataclass does.
    BaseException.with_traceback(error, frames)
    BaseException.__setattr__(error, "__context__", context)
