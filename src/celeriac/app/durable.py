"""One run of a durable task in a worker: its admission, its durable calls, and the record of how it ends.

A durable call only collects changes, which `DurableRun.save` writes. That is all the I/O, so functions and coroutines
share the rest. A suspension is written after the body has unwound.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from copy import deepcopy
from functools import partial
from types import CoroutineType
from typing import Any, NamedTuple, NoReturn

from msgspec.structs import replace

from celeriac.canvas.children import Children, prepare_children
from celeriac.client.hidden import with_hidden
from celeriac.client.journals import StoredJournal, new_copy
from celeriac.client.lanes import with_retry_lane
from celeriac.client.protocols import TaskLike
from celeriac.core import durable as rules
from celeriac.core.durable import Admission, Claimant, Journal, OpenStep, Payload, RecordedStep, StepKind, Wait
from celeriac.core.execute import raised_outcome
from celeriac.core.lanes import LANE_HEADER, ORDER
from celeriac.core.prepare import prepare_retry
from celeriac.execution.chords import retry_backend_call
from celeriac.execution.coroutine_interrupts import unwrap_interrupt
from celeriac.execution.coroutines import run_in_thread
from celeriac.logs import tasks as log_tasks
from celeriac.model import states
from celeriac.model.call import RequestFields
from celeriac.model.canvas import Node
from celeriac.model.context import Run, amend_fields, get_current_run
from celeriac.model.durable import COPY_PROPERTY, TICKET_HEADER, OnRecord, RecordPoint, Suspended
from celeriac.model.errors import (
    BackendRejected,
    BackendUnavailable,
    CeleriacError,
    DecodeError,
    EncodeError,
    JournalLost,
    Reject,
    TaskPredicate,
    WaitTimeout,
)
from celeriac.model.hidden import ALL_HIDDEN, hides_all
from celeriac.model.ids import new_id
from celeriac.model.message import Ack, Message, Release
from celeriac.model.result_handle import ResultHandle, tuple_if_handle
from celeriac.model.run import JobResult
from celeriac.result import result_from_tuple
from celeriac.runtime.event_loop import running_loop
from celeriac.settings.serializers import app_serializer
from celeriac.wire.converters import Converter
from celeriac.wire.exceptions import caught_error_from, caught_error_record
from celeriac.wire.protocol2 import encode_call
from celeriac.wire.serialization.serializers import by_content_type, is_pickle

_CURSOR_EACH_S = 1.0
_RELEASE_S_MIN = 1.0
_STEPS_POLL_S = 0.01

_inside_step: ContextVar[DurableRun | None] = ContextVar("celeriac_step", default=None)


class _TakenOver(Exception):
    """Another run has claimed the journal."""


class _StepError(NamedTuple):
    """The error of a step, which the body may yet catch."""

    caller: object
    """The thread or asyncio task in which it was raised."""
    kind: StepKind
    started_at: float
    error: BaseException


def begin_run(
    task: TaskLike, fields: RequestFields, final_state: str | None, on_record: OnRecord | None
) -> DurableRun | JobResult | None:
    """Implement `Runnable.open_journal`."""
    run = get_current_run()
    assert run is not None
    copy = str(fields.properties.get(COPY_PROPERTY, ""))
    ticket = str(fields.headers.get(TICKET_HEADER)) if copy else ""
    claimant = Claimant(copy, ticket, fields.replaced_task_nesting)
    stored = StoredJournal(task.app, fields.id, hides_all(fields))
    now = task.app.times.wall()
    admission, lost = _claim_journal(stored, claimant, final_state, now)
    if admission is Admission.DISCARD:
        if not copy and run.context.attempt == 1:
            log_tasks.durable_note(fields, "is not run: a durable task with this id is in progress or has succeeded")
        return JobResult(states.SKIPPED, Ack())
    if final_state is not None:
        return None
    if admission is Admission.LOST:
        lost = JournalLost(f"the journal of task {fields.task}[{fields.id}] is missing from the state store")
    wait = stored.journal.wait
    if wait is not None and lost is None:
        if admission is Admission.WAIT:
            return JobResult(states.SKIPPED, Release(rules.delay_s(stored.journal, wait.name, now)))
        if admission is Admission.RESEND:
            wakeup, *sent = wait.messages
            return JobResult(states.SKIPPED, Ack(), follow_ups=(new_copy(wakeup), *sent))
    return DurableRun(task, run, fields, stored, on_record, failure=lost)


def _claim_journal(
    stored: StoredJournal, claimant: Claimant, final_state: str | None, now: float
) -> tuple[Admission, CeleriacError | None]:
    """Decide whether a message may run, and record its claim or `final_state` in the journal.

    Returns:
        The decision, and the error if the journal is lost or the store has refused it.
    """
    copy = claimant.copy
    token = new_id()
    admission = Admission.RUN

    def claim(journal: Journal) -> Journal | None:
        nonlocal admission
        admission = rules.admit(journal, claimant, now)
        if final_state == journal.end and copy != journal.ended_by:  # a revocation reaches both timer and wakeup
            admission = Admission.DISCARD
        if admission in (Admission.DISCARD, Admission.LOST):
            return None
        if final_state is not None:
            return rules.ended(replace(journal, owner=journal.owner or "", token=token), final_state, copy)
        return rules.claimed(journal, claimant, token) if admission is Admission.RUN else replace(journal, end="")

    try:
        if copy:  # otherwise there is usually no journal yet
            stored.read()
        stored.change(claim)
        if admission is Admission.RUN and final_state is None:
            stored.read_pages()
    except (JournalLost, BackendRejected) as error:
        return admission, error
    return admission, None


class DurableRun:
    """The durable calls of one run. Steps may use it from several threads or asyncio tasks."""

    def __init__(
        self,
        task: TaskLike,
        run: Run,
        fields: RequestFields,
        stored: StoredJournal,
        on_record: OnRecord | None,
        failure: BaseException | None,
    ) -> None:
        self.task = task
        self.release_after_s = 0.0
        self.new_steps: list[tuple[str, float]] = []
        self._run = run
        self._fields = fields
        self._stored = stored
        self._on_record = on_record
        self._token = stored.journal.token
        self._clock = task.app.times
        self._began_at = self._clock.monotonic()
        self._saved_at = self._began_at
        self._lock = threading.Lock()
        self._changes: list[Callable[[Journal], Journal]] = []
        self._cursors: dict[str, OpenStep] = {}
        """The positions of loops that are not saved yet."""
        self._reached: set[str] = set()
        self._running: set[str] = set()
        self._raised: dict[str, _StepError] = {}
        """The errors of steps that the body may yet catch, by the name of the step."""
        self._body: object = None
        """The thread or asyncio task of the body. None if a custom `__call__` has started it."""
        self._has_progress = False
        self._has_returned = False
        self._is_open = False
        self._ending: BaseException | None = failure
        """What ends this run, whatever the body does next."""
        self._may_write = failure is None
        self._awaited = ""
        self._children: Children | None = None

    # The body

    def perform(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run the body like `Runnable.perform`, and record how it has ended."""
        self._body = _caller() if self.task.custom_call is None else None
        self._is_open = True
        try:
            if self._ending is not None:
                value = None
            elif self._stored.journal.result is not None:
                value = self._stored.decode(self._stored.journal.result)
            else:
                value = self.task.perform([*map(_copied, args)], {name: _copied(each) for name, each in kwargs.items()})
        except self._run.propagates:
            raise
        except BaseException as error:  # noqa: BLE001 - raised again
            raise self._finish(None, error) or error  # noqa: B904 - the same error, or one that replaces it
        if type(value) is CoroutineType or (self.task.runs_on_loop and running_loop() is not None):
            return self._perform_async(value)
        if (ending := self._finish(value, None)) is not None:
            raise ending
        return value

    async def _perform_async(self, value: Coroutine[Any, Any, Any] | Any) -> Any:
        import asyncio  # loaded already: this runs on a loop

        self._body = _caller()
        raised = None
        try:
            try:
                value = await value if type(value) is CoroutineType else value
            finally:
                # `gather` does not wait for its other steps when one has failed. Unrecorded, they would run again.
                self._has_returned = True
                while self._running and self._may_write and self._run.interrupted_by is None:  # noqa: ASYNC110
                    await asyncio.sleep(_STEPS_POLL_S)
        except self._run.propagates:
            raise
        except BaseException as error:  # noqa: BLE001 - raised again
            raised = error
        self._run.in_body = False
        if (ending := await run_in_thread(partial(self._finish, value), raised) or raised) is not None:
            raise ending
        return value

    def _finish(self, value: Any, raised: BaseException | None) -> BaseException | None:
        """Write the suspension or the end of the task. Return the exception that replaces the body's outcome, if any."""
        self._run.in_body = False  # a time limit must not separate this write from the outcome
        self._has_returned = True
        if self._ending is not None:
            self._run.retry_calls.clear()
        try:
            if self._may_write and isinstance(self._ending, Suspended) and self._run.ended_by is None:
                self._suspend(self._ending)
            elif self._may_write:
                self._end(value, self._ending or raised)
        except Suspended:
            self._run.retry_calls.clear()
        finally:
            ending = self._ending
            self._ending = None
            self._may_write = False
            self._is_open = False
            self._raised.clear()
        return ending

    def _end(self, value: Any, error: BaseException | None) -> None:
        journal = self._stored.journal
        result = None
        state = states.SUCCESS if error is None else raised_outcome(error).state
        for name, raised in self._raised.items():
            if raised.kind == "call":
                count = journal.failed_calls.get(name, 0) + 1
                self._changes.append(partial(rules.with_failed_call, name=name, count=count))
        goes_on = self._run.retry_calls or (isinstance(error, Reject) and error.requeue) or self._run.ended_by
        if not goes_on:
            if error is None and journal.result is None:
                with suppress(EncodeError):  # the steps are kept instead, for the retry of that failure
                    result = self._stored.encode(tuple_if_handle(value))
                if missed := [name for name in self._stored.steps if name not in self._reached]:
                    text = f"has not reached the recorded steps {missed!r:.1000}; a step that is renamed runs again"
                    log_tasks.durable_note(self._fields, text)
            self._changes.append(partial(rules.ended, state=state, copy=journal.owner or "", result=result))
        self.save()

    def _suspend(self, suspension: Suspended) -> None:
        children = self._children
        ticket = new_id()
        name = self._awaited
        try:
            wakeup = self._continuation(ticket, 0.0)
            if children is not None:
                retry_backend_call(partial(children.write_metadata, self.task.app))
        except BackendUnavailable as error:
            self._release(f"its result store is unavailable: {error}")
        except (CeleriacError, TypeError, ValueError) as error:
            self._ending = error
            self._end(None, error)
            return
        sent = () if children is None else tuple(children.messages)
        self._changes.append(partial(rules.suspended, wait=Wait(ticket, name, (wakeup, *sent))))
        self.save()
        delay_s = rules.delay_s(self._stored.journal, name, self._clock.wall())
        suspension.messages = (self._continuation(ticket, delay_s) if delay_s else wakeup, *sent)

    def _continuation(self, ticket: str, delay_s: float) -> Message:
        task = self.task
        fields = amend_fields(self._fields, self._run.context)
        headers = {**fields.headers, TICKET_HEADER: ticket}
        lane = fields.lane
        if lane.startswith(ORDER):  # from a sender that does not know the task; a wakeup would wait behind its timer
            headers = {name: value for name, value in headers.items() if name != LANE_HEADER}
            lane = ""
        fields = replace(fields, expires=None, headers=headers)
        serializer = by_content_type(fields.content_type).name
        router = task.app.router()
        now = self._clock.wall()
        call = prepare_retry(fields, router, serializer, {"countdown": delay_s}, fields.args, fields.kwargs, now)
        call = replace(call, retries=fields.retries, properties={**call.properties, COPY_PROPERTY: new_id()})
        if (hidden := ALL_HIDDEN if hides_all(fields) else task.policy.hidden) is not None:
            call = with_hidden(hidden, call)
        return encode_call(with_retry_lane(task.policy, call, lane), app_serializer(task.app.conf, serializer))

    # Writing

    @property
    def has_changes(self) -> bool:
        """Whether `save` has to be called before the body goes on."""
        is_cursor_due = self._clock.monotonic() - self._saved_at >= _CURSOR_EACH_S
        return bool(self._changes or (self._cursors and is_cursor_due))

    def save(self) -> None:
        """Write the collected changes. If that is not possible, end the run."""
        with self._lock:
            if not self._may_write:
                raise Suspended
            changes = [*self._changes]
            cursors = dict(self._cursors)
            if not (changes or cursors):
                return

            def apply(journal: Journal) -> Journal:
                if journal.token != self._token:
                    raise _TakenOver
                self._stored.read_pages()  # a write whose reply was lost may have made one
                for name, begun in cursors.items():
                    journal = rules.with_open_step(journal, name, begun)
                for change in changes:
                    journal = change(journal)
                return journal

            try:
                retry_backend_call(partial(self._stored.change, apply))
            except (_TakenOver, JournalLost):
                self._release("another run has taken the task over")
            except BackendUnavailable as error:
                self._release(f"its state store is unavailable: {error}")
            except BackendRejected as error:
                self._may_write = False
                self._fail(EncodeError, ", ".join(self._running), f"the state store has refused the journal: {error}")
            del self._changes[: len(changes)]
            for name in (name for name, begun in cursors.items() if self._cursors.get(name) is begun):
                self._cursors.pop(name, None)
            self._saved_at = self._clock.monotonic()

    def _release(self, reason: str) -> NoReturn:
        """Give up and return the message. It is never acknowledged, because the other run may have lost its lease."""
        # The delay keeps two copies of a message from displacing each other for ever.
        self.release_after_s = max(_RELEASE_S_MIN, 2 * (self._clock.monotonic() - self._began_at))
        self._ending = Reject(reason, requeue=True)
        self._may_write = False
        raise Suspended

    def _fail(self, kind: type[Exception], name: str, problem: object) -> NoReturn:
        """Fail the task without an automatic retry, and without letting the body take another way."""
        self._ending = kind(self.describe(name, problem))
        raise Suspended

    def _progress(self) -> None:
        self._has_progress = True
        self._run.context.retries = 0

    # Durable calls

    def describe(self, name: object, problem: object) -> str:
        """Return the text of an error that concerns a step."""
        return f"task {self.task.name}, step {name!r:.220}: {problem}"

    def is_recorded(self, name: str) -> bool:
        """Implement `durable.done`."""
        return name in self._stored.steps

    def has_begun(self, name: str) -> bool:
        """Return whether an earlier run has reached a wait, and so has fixed its deadline."""
        return name in self._stored.steps or name in self._stored.journal.open_steps

    def enter(self, name: str, kind: StepKind) -> bool:
        """Begin a durable call, and return whether it is new. Errors that the caller has caught become changes."""
        if not self._is_open:
            raise RuntimeError(self.describe(name, "hooks and signal receivers cannot make durable calls"))
        if self._ending is not None or self._has_returned:
            raise Suspended
        caller = _caller()
        steps = self._stored.steps
        is_body = self._body in (None, caller)
        is_wait = kind not in ("step", "loop")
        if _inside_step.get() is self:
            raise RuntimeError(self.describe(name, "a step cannot make durable calls; make them in the task's body"))
        if is_wait and (self._running or not is_body):
            text = "only the body's own thread or asyncio task can wait, and only while no step is running"
            raise RuntimeError(self.describe(name, text))
        if name in self._reached:
            raise ValueError(self.describe(name, "the name is used twice; in a loop, add the number of the item to it"))
        if name not in steps and len(steps) >= rules.STEPS_MAX:
            raise ValueError(self.describe(name, f"a task has at most {rules.STEPS_MAX:,} steps; use durable.loop"))
        self._reached.add(name)
        known = steps.get(name) or self._stored.journal.open_steps.get(name)
        if known is not None and known.kind != kind:
            self._fail(DecodeError, name, f"it was recorded by durable.{known.kind}; give durable.{kind} another name")
        self._record_caught_errors(caller, is_body=is_body)
        return name not in steps

    def _record_caught_errors(self, caller: object, *, is_body: bool) -> None:
        """Record the errors of earlier steps that `caller` must have caught, since it makes another durable call."""
        for name, raised in [*self._raised.items()]:
            # The error of another thread or asyncio task may still be on its way out of the body.
            if (is_body or raised.caller == caller) and self._raised.pop(name, None) is not None:
                payload = self._encode(name, caught_error_record(raised.error, self._stored.encode))
                self._add(name, RecordedStep(raised.kind, raised.started_at, self._clock.wall(), "error", payload))

    @contextmanager
    def running(self, name: str, kind: StepKind) -> Iterator[Callable[[Any], None]]:
        """Enclose the work of a new step or loop, and the write of its value. Yield the function that records that."""
        self.pause_if_due()
        started_at = self._stored.journal.open_steps.get(name, OpenStep(kind, self._clock.wall())).started_at

        def record(value: Any) -> None:
            payload = self._encode(name, value)
            self._reach_point("before_record", name)
            self._cursors.pop(name, None)
            self._add(name, RecordedStep(kind, started_at, self._clock.wall(), "value", payload))

        self._running.add(name)
        token = _inside_step.set(self)
        try:
            yield record
        except self._run.propagates as error:
            self._ending = error
            self._may_write = False
            raise
        except TaskPredicate:
            raise
        except Exception as error:
            self._raised[name] = _StepError(_caller(), kind, started_at, unwrap_interrupt(error))
            raise
        finally:
            _inside_step.reset(token)
            self._running.discard(name)
        self._reach_point("after_record", name)

    def _reach_point(self, point: RecordPoint, name: str) -> None:
        if self._on_record is not None:
            try:
                self._on_record(point, name)
            except BaseException as error:
                self._ending = error
                self._may_write = False
                raise

    def pause_if_due(self, own_steps: int = 0) -> None:
        """Continue in a new message if the worker is stopping, or to reset the crash count after progress."""
        if self._ending is not None or self._has_returned:
            raise Suspended
        context = self._run.context
        if len(self._running) <= own_steps and (context.is_stopping or (self._has_progress and context.attempt > 1)):
            self._ending = Suspended("to continue in another run")
            raise self._ending

    def cursor_of(self, name: str, convert: Converter | None) -> Any:
        """Return the last cursor of a loop, or None."""
        begun = self._cursors.get(name) or self._stored.journal.open_steps.get(name)
        return None if begun is None else self._decode(name, begun.cursor, convert)

    def advance(self, name: str, cursor: Any) -> None:
        """Note that a loop has finished an item."""
        begun = self._cursors.get(name) or self._stored.journal.open_steps.get(name)
        payload = self._encode(name, cursor)
        if begun is None or begun.cursor != payload:
            self._progress()
        self._cursors[name] = OpenStep("loop", self._clock.wall() if begun is None else begun.started_at, None, payload)

    def wait(
        self, name: str, kind: StepKind, until_at: float | None, convert: Converter | None, node: Node | None = None
    ) -> None:
        """Turn the end of a new wait into a change, or else suspend the task. `node` is the workflow of a call."""
        journal = self._stored.journal
        now = self._clock.wall()
        begun = journal.open_steps.get(name) or OpenStep(kind, now, until_at)
        event = None if kind == "sleep" else journal.events.get(name)
        if event is not None and event.is_error:
            error = caught_error_from(self._decode(name, event.payload, None))
            self._raised[name] = _StepError(_caller(), kind, begun.started_at, error)
            raise error
        if event is not None:
            try:
                self._decode(name, event.payload, convert)
            except Suspended:
                self._changes.append(partial(rules.with_refused_event, name=name))
                raise
            self._add(name, RecordedStep(kind, begun.started_at, now, "value", event.payload))
        elif not rules.delay_s(rules.with_open_step(journal, name, begun), name, now):
            self._add(name, RecordedStep(kind, begun.started_at, now, "value" if kind == "sleep" else "timeout"))
        else:
            if node is not None and not (begun.sent and begun.sent.is_resumed):
                attempt = journal.failed_calls.get(name, 0)
                self._children = prepare_children(self.task, self._fields, node, name, attempt)
                begun = replace(begun, sent=rules.SentCall(attempt, self._children.task_ids))
            self._changes.append(partial(rules.with_open_step, name=name, begun=begun))
            self._awaited = name
            self._ending = Suspended(f"at {kind} {name!r}")
            raise self._ending

    def value_of(self, name: str, convert: Converter | None) -> Any:
        """Return the recorded value of a step, or raise its recorded error."""
        step = self._stored.steps[name]
        if step.outcome == "timeout":
            raise WaitTimeout(self.describe(name, "no event has arrived in time"))
        if step.outcome == "error":
            raise caught_error_from(self._decode(name, step.payload, None))
        return self._decode(name, step.payload, convert)

    def _add(self, name: str, step: RecordedStep) -> None:
        self._changes.append(
            lambda journal: journal if self.is_recorded(name) else rules.with_step(journal, name, step)
        )
        self.new_steps.append((name, step.ended_at - step.started_at))
        self._progress()

    def _encode(self, name: str, value: Any) -> Payload:
        try:
            if isinstance(value, ResultHandle):
                return replace(self._stored.encode(value.as_tuple()), is_handle=True)
            return self._stored.encode(value)
        except EncodeError as error:
            self._fail(EncodeError, name, f"its value cannot be recorded: {error}")

    def _decode(self, name: str, payload: Payload | None, convert: Converter | None) -> Any:
        try:
            value = self._stored.decode(payload)
            if payload is not None and payload.is_handle:
                return result_from_tuple(value, self.task.app)
            is_exact = payload is None or is_pickle(by_content_type(payload.content_type))
            return value if convert is None or is_exact else convert(value)
        except (DecodeError, ValueError) as error:
            text = f"its value cannot be read or does not fit its annotation; fix that and retry the task: {error}"
            self._fail(DecodeError, name, text)


def _copied(argument: Any) -> Any:
    """Copy an argument for the body, whose changes would otherwise reach the next run through the message."""
    with suppress(Exception):  # a hook or a custom serializer may have made anything
        return deepcopy(argument)
    return argument


def _caller() -> object:
    """Return the current asyncio task, or else the current thread's id."""
    return threading.get_ident() if running_loop() is None else sys.modules["asyncio"].current_task()
