"""Calling the body of a durable task, which may be a function or a coroutine.

The body is skipped if the journal knows how it has ended, or if the run has an ending before it begins. In each case
`finishing.py` then ends the run.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from types import CoroutineType
from typing import Any, cast

from celeriac._core.execution.coroutines import run_in_thread
from celeriac._core.model import states
from celeriac._core.model.marks.durable import Suspended
from celeriac._core.model.runs.context import await_body
from celeriac._core.runtime.event_loop import running_loop
from celeriac._core.wire.arguments import restore_result
from celeriac._features.durable import undos
from celeriac._features.durable.drivers import ON_LOOP, Driver
from celeriac._features.durable.endings import RunPhase
from celeriac._features.durable.finishing import finish_run
from celeriac._features.durable.open_transactions import TransactionCheck
from celeriac._features.durable.rules.entries import without_dropped_keys
from celeriac._features.durable.rules.records import Payload
from celeriac._features.durable.run import DurableRun


class ControlledRun(DurableRun):
    """A `DurableRun` that calls its body and its undos."""

    def perform(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run the body like `Runnable.perform`, and record how it has ended."""
        copied_args = [_copied(argument) for argument in args]
        copied_kwargs = {name: _copied(argument) for name, argument in kwargs.items()}
        return self.enclose(partial(self.task._celeriac.perform, copied_args, copied_kwargs))

    def enclose(self, body: Callable[[], Any]) -> Any:
        """Call the body, or return a coroutine that awaits it, and record how it has ended."""
        writer = self.writer
        self._begin_body()

        value = None
        try:
            if writer.journal.result is not None:
                value = self._restored(writer.journal.result)
            elif (body_end := writer.journal.body_end) is not None:
                if body_end.state == states.SUCCESS:
                    value = self._restored(body_end.payload)
            elif self.status.error_of_call is None:
                self._begin_output()
                value = body()
        except self.run.propagates:
            raise
        except BaseException as error:  # noqa: BLE001 - raised again
            _close_generators(error)
            ending = finish_run(self, None, error)
        else:
            is_awaited = self.task._celeriac.runs_on_loop and running_loop() is not None
            if type(value) is CoroutineType or is_awaited:
                return self._enclose_async(value)
            ending = finish_run(self, value, None)

        if ending is not None:
            raise ending
        return value

    def _restored(self, result: Payload | None) -> Any:
        """Return the recorded result of an earlier run as the result of this one."""
        had_arrays = result is not None and result.had_arrays
        return restore_result(self.run, self.writer.stored.decode(result), had_arrays=had_arrays)

    async def _enclose_async(self, value: Coroutine[Any, Any, Any] | Any) -> Any:
        body_error = None
        try:
            if type(value) is CoroutineType:
                value = await await_body(self.run, self._await_with_steps(value))
        except self.run.propagates:
            raise
        except BaseException as error:  # noqa: BLE001 - raised again
            body_error = error

        self.run.in_body = False
        ending = await run_in_thread(partial(finish_run, self, value), body_error)
        if ending is not None:
            raise ending
        return value

    async def _await_with_steps(self, body: Coroutine[Any, Any, Any]) -> Any:
        self._begin_body()
        self.writer.discount_loop_delay()
        has_value = False
        try:
            value = await body
            has_value = self.status.ending is None  # `undos.after_body` then waits, if anything is owed
        except Suspended as error:
            _close_generators(error)
            await ON_LOOP.settle()  # asyncio closes each in a task of its own
            raise
        finally:
            # `gather` leaves its other steps running when one fails. Wait for their records, or they would repeat.
            self.status.advance(RunPhase.DRAINING)
            await self.wait_while(ON_LOOP, lambda: self.running_keys)

            # Only this run knows its threads. An undo in a later run, or in its caller, could overtake them.
            may_undo_later = self.blocks.has_entered and not has_value
            if may_undo_later or self.writer.journal.caller is not None:
                await self.wait_while(ON_LOOP, self.has_abandoned_threads)
        return value

    def _begin_output(self) -> None:
        is_eager_retry = self.is_eager and bool(self.run.context.retries)
        self.may_repeat_output = self.follows_retry or self.repeats_lost_steps or is_eager_retry
        if dropped_keys := self.writer.journal.dropped_keys:
            for key in dropped_keys:
                self.withdrawals.drop_call(key)
            self.writer.add(without_dropped_keys)

    def _begin_body(self) -> None:
        self.transactions = TransactionCheck(cast("Any", self.task.app)._celeriac.integration)
        self.status.advance(RunPhase.IN_BODY)
        if self.task._celeriac.custom_call is None:
            self.branches.begin_body()

    async def undo_before_work(self, driver: Driver) -> None:
        """Call the undos that are due after the handler of an error."""
        await undos.before_work(self, driver)


def _close_generators(error: BaseException) -> None:
    """Close the generators of a suspended body now, by clearing its frames.

    If they were collected later, a generator's ``finally`` could make durable calls in another task's run.
    """
    if isinstance(error, Suspended):
        traceback.clear_frames(error.__traceback__)


def _copied(argument: Any) -> Any:
    """Copy an argument for the body, whose changes would otherwise reach the next run through the message."""
    with suppress(Exception):  # a hook or a custom serializer may produce objects that cannot be copied
        return deepcopy(argument)
    return argument
