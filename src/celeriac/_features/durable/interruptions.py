"""Cancelling the coroutine of an interruptible step when its task is revoked.

A run of a durable task usually looks for a revocation only between its steps and waits. While a step with
``interruptible=True`` is running, a thread also reads the task's journal several times a second. The journal is the one
place that every revocation of a durable task reaches, so this needs no remote control, and works in the same way on
every broker and in the sandbox.

The step is cancelled as by `asyncio.timeout`: its coroutine sees `CancelledError` once, in the asyncio task that awaits
the step, and the code around the step does not see that error.
"""

from __future__ import annotations

import inspect
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from celeriac._core.execution.coroutine_interrupts import INTERRUPT_ERRORS
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.runs.context import Run
from celeriac._core.model.runs.shield import shielded
from celeriac._features.durable.drivers import is_asyncio_cancellation
from celeriac._features.durable.journals.store import StoredJournal

_POLL_S = 0.25
_SANDBOX_POLL_S = 0.005


class Interrupted(Exception):
    """A revocation has cancelled the function of a step. Its cause is the error of that function, if it raised one."""


def is_declared_async(function: object) -> bool:
    """Return whether a callable is an ``async def``, also behind `functools.partial`, `functools.wraps` or `__call__`."""
    if isinstance(function, partial):
        return is_declared_async(function.func)
    if not callable(function):
        return False
    if inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__):
        return True
    return is_declared_async(getattr(function, "__wrapped__", None))


class _Block:
    """The part of an asyncio task that a revocation may cancel. Its methods are called on that task's loop."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._task = sys.modules["asyncio"].current_task()
        self._earlier_cancellations = self._cancellations()
        """How many requests to cancel the asyncio task were pending when the block began."""
        self._is_open = True
        self.loop = self._task.get_loop()
        self.is_cancelled = False

    def cancel(self) -> None:
        """Cancel the block, but only once: a second cancellation would interrupt its ``finally`` clauses."""
        # `ended_by` is set if a hard time limit or a termination is already ending the run.
        if self._is_open and not self.is_cancelled and self._run.ended_by is None:
            self.is_cancelled = True
            self._task.cancel()

    def close(self) -> None:
        """Keep the cancellation from the code after the block."""
        self._is_open = False
        if self.is_cancelled:
            # Python 3.10 has no `uncancel`, and `int` stands in as a function that does nothing.
            getattr(self._task, "uncancel", int)()

    def has_caused(self, error: BaseException) -> bool:
        """Return whether an error follows from `cancel` alone, and not from a time limit or from the body."""
        if not self.is_cancelled or isinstance(error, INTERRUPT_ERRORS):
            return False
        if is_asyncio_cancellation(error):
            # `cancel` has made one request. A further one comes from other code, which must get its `CancelledError`.
            return self._cancellations() <= self._earlier_cancellations + 1
        return isinstance(error, Exception)

    def _cancellations(self) -> int:
        return int(getattr(self._task, "cancelling", int)())  # Python counts them from 3.11 on


class RevocationWatcher:
    """Watches the journal for all interruptible steps of one run. Its thread lives while any of them is running."""

    def __init__(self, run: Run, stored: StoredJournal, *, is_in_sandbox: bool) -> None:
        self._run = run
        self._stored = stored
        self._poll_s = _SANDBOX_POLL_S if is_in_sandbox else _POLL_S
        self._blocks: set[_Block] = set()
        self._lock = threading.Lock()
        self._has_thread = False

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Return a block that a revocation cancels. It then raises `Interrupted`, even if its code returns or fails."""
        block = _Block(self._run)
        try:
            self._watch(block)
            yield
        except BaseException as error:
            if not block.has_caused(error):
                raise
            raise Interrupted from (error if isinstance(error, Exception) else None)
        finally:
            block.close()
            self._blocks.discard(block)

        if block.is_cancelled:
            raise Interrupted

    @shielded
    def _watch(self, block: _Block) -> None:
        with self._lock:
            self._blocks.add(block)
            if not self._has_thread:
                threading.Thread(target=self._poll, name="celeriac-revocations", daemon=True).start()
                self._has_thread = True

    def _poll(self) -> None:
        while True:
            time.sleep(self._poll_s)
            with self._lock:
                if not self._blocks or self._run.is_over:
                    self._has_thread = False
                    return
            with suppress(CeleriacError):  # an outage must not disturb the step, and the next poll tries again
                if self._stored.read_revocation():
                    self._cancel_blocks()

    def _cancel_blocks(self) -> None:
        for block in self._blocks.copy():
            with suppress(RuntimeError):  # its loop is closed, so the step has ended
                block.loop.call_soon_threadsafe(block.cancel)
