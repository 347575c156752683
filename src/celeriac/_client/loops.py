"""Delivery of callbacks from a thread to event loops, with one wakeup per loop however many callbacks there are."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

_log = logging.getLogger("celeriac.results")

DeferredCall = tuple[Callable[..., object], tuple[Any, ...]]


def dispatch_calls(calls: Iterable[tuple[AbstractEventLoop | None, DeferredCall]]) -> None:
    """Schedule calls on their event loops, and run those without a loop immediately.

    Exceptions are logged, except that KeyboardInterrupt and SystemExit propagate on a loop. Calls for a closed loop are
    dropped.
    """
    by_loop: dict[AbstractEventLoop | None, list[DeferredCall]] = {}
    for loop, call in calls:
        by_loop.setdefault(loop, []).append(call)

    for loop, its_calls in by_loop.items():
        if loop is None:
            try:
                run_calls(its_calls)
            except (KeyboardInterrupt, SystemExit):
                _log.exception("a result callback tried to exit the process, which only the main thread can do")
            continue

        try:
            loop.call_soon_threadsafe(run_calls, its_calls)
        except RuntimeError:  # the loop is closed
            continue


def run_calls(calls: Sequence[DeferredCall]) -> None:
    """Run every call even if some raise. Re-raise KeyboardInterrupt or SystemExit at the end."""
    ends: BaseException | None = None
    for function, arguments in calls:
        try:
            function(*arguments)
        except (KeyboardInterrupt, SystemExit) as exc:
            ends = exc
        except BaseException:  # noqa: BLE001 - callbacks are user code
            _log.exception("a result callback failed")

    if ends is not None:
        try:
            raise ends
        finally:
            ends = None  # break the reference cycle with this frame


def copy_error(error: BaseException) -> BaseException:
    """Copy an exception for one of several receivers, so that each adds to its own traceback."""
    try:
        copied = copy.copy(error)
    except Exception:  # noqa: BLE001 - its class may want other arguments
        return error
    copied.__cause__ = error.__cause__ or error
    return copied
