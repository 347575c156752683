"""Run the task that a message asks for, and encode all that must be committed with its end.

What becomes of the message (the options are Celery's):

| the run | `acks_late` unset or True | `acks_late=False` (acknowledged at its start) |
|---|---|---|
| SUCCESS, RETRY, IGNORED | ack | - |
| FAILURE (a soft time limit too) | ack; `acks_on_failure=False`: dead letter | - |
| ``Reject(requeue=True)`` | back to the queue at once, uncounted | FAILURE |
| ``Reject(requeue=False)`` | FAILURE, dead letter | FAILURE |
| retry that cannot be encoded | FAILURE, dead letter | FAILURE |
| body, or what follows the task, that is not understood | FAILURE, dead letter | FAILURE |
| an error while the outcome is processed | FAILURE, ack | - |
| hard time limit (the node decides) | FAILURE, ack; `acks_on_timeout=False`: back to the queue | FAILURE |
| the process dies (the node decides) | again, up to the crash limit, then FAILURE and dead letter; with `acks_late=True` and `reject_on_worker_lost=False` FAILURE and ack at the first crash | FAILURE |

What follows the task, in its chain or as a callback, is committed with its end: see `core.workflow.advance`.

A dead letter is final for those who wait: they see FAILURE. Reviving it makes the task PENDING again.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from contextlib import AbstractContextManager
from contextvars import copy_context
from functools import partial
from typing import Any

from celeriac.core.engine.effects import FinalState
from celeriac.core.execute import call_hooks, execute, execute_async, raised_outcome
from celeriac.model import states
from celeriac.model.blobs import BLOB
from celeriac.model.call import RequestFields
from celeriac.model.context import TASK_SCOPED, Run, context_of, enter_run, leave_run
from celeriac.model.errors import (
    BackendError,
    BackendRejected,
    BackendUnavailable,
    CeleriacError,
    DecodeError,
    ImproperlyConfigured,
)
from celeriac.model.history import Cause, attempt_of, cause_of
from celeriac.model.message import Bury, Head, Message, Record, Release
from celeriac.model.policy import TaskPolicy
from celeriac.model.run import ExceptionInfo, JobResult, Outcome, Runnable
from celeriac.model.shield import Guard
from celeriac.pools.coroutine_interrupts import BREAK_INS, plain
from celeriac.wire.exceptions import format_exception
from celeriac.wire.ipc import JobFrame
from celeriac.wire.protocol2 import decode_head, decode_request
from celeriac.wire.records import RecordHead
from celeriac.worker.child.coroutines import beside
from celeriac.worker.child.env import Env, Seat
from celeriac.worker.child.failures import exception_of, failure_record
from celeriac.worker.child.outcome import ACK, Ending, reason_of
from celeriac.worker.child.workflow import hopeless_workflow, read_workflow
from celeriac.worker.log import tasks as log_tasks

_AWAY_S = 5.0
"""The pause before a message is tried again whose large body cannot be had now."""


def perform(
    tasks: Mapping[str, Runnable],
    message: Message,
    seat: Seat,
    *,
    redelivered: bool = False,
    history: int = 0,
    conclude: FinalState | None = None,
) -> JobResult:
    """Run what `message` asks for. With `conclude`, only say that the run ended so: hooks and record, no body.

    Once the body has begun, this raises only the classes in `Env.propagates`.
    """
    ending = _begin(tasks, message, seat, redelivered, history, conclude)
    if isinstance(ending, JobResult):
        return ending
    run, fields = ending.run, ending.fields
    run.guard = seat.guard
    seat.run = run
    if seat.early is not None:
        run.broken_by, seat.early = seat.early, None
    try:
        outcome = execute(
            run,
            fields.args,
            fields.kwargs,
            seat.env.clock,
            seal=ending.seal,
            run_coroutine=seat.run_coroutine,
            hook_failed=ending.hook_failed,
        )
        if ending.workflow is not None or run.retry_calls or outcome.state == states.IGNORED:
            outcome = ending.end_workflow(outcome)
        return ending.performed(outcome)
    except run.propagates:
        raise
    except BaseException as error:  # noqa: BLE001 - to let it end the process would repeat the body
        return _fail_after_body(tasks, message, seat, ending, error)
    finally:
        seat.run = None


async def perform_async(
    tasks: Mapping[str, Runnable], message: Message, seat: Seat, *, redelivered: bool = False, history: int = 0
) -> JobResult:
    """`perform` for a coroutine task, on the running loop, in an `asyncio.Task` of its own."""

    def begin(message: Message) -> Ending | JobResult:
        return _begin(tasks, message, seat, redelivered, history, None)

    # Large bodies come and go beside the loop, on which others run.
    ending = await beside(begin, message) if message.content_type == BLOB else begin(message)
    if isinstance(ending, JobResult):
        return ending
    seat.run = ending.run
    try:
        outcome = await execute_async(
            ending.run,
            ending.fields.args,
            ending.fields.kwargs,
            seat.env.clock,
            seal=ending.seal,
            hook_failed=ending.hook_failed,
            translate=plain,
        )
        if ending.calls_in_place(outcome):  # they may block: not the loop, on which others run
            outcome = await beside(ending.end_workflow, outcome)
        elif ending.workflow is not None or ending.run.retry_calls or outcome.state == states.IGNORED:
            outcome = ending.end_workflow(outcome)
        return await beside(ending.performed, outcome) if ending.is_heavy() else ending.performed(outcome)
    except ending.run.propagates:
        raise
    except BaseException as error:  # noqa: BLE001 - to let it end the process would repeat the body
        return await beside(partial(_fail_after_body, tasks, message, seat, ending), error)
    finally:
        seat.run = None


class JobSeat(Seat):
    """A seat that runs jobs as they come from a node, of these tasks."""

    __slots__ = ("_at_start", "_tasks")

    def __init__(
        self,
        tasks: Mapping[str, Runnable],
        env: Env,
        guard: Guard | None = None,
        waiting: Callable[[], AbstractContextManager[None]] | None = None,
    ) -> None:
        super().__init__(env, guard, waiting)
        self._tasks = tasks
        self._at_start = copy_context()

    def perform(self, job: JobFrame) -> JobResult:
        """Run one job. Raises only what must end the process."""
        conclude = None if job.conclude is None else FinalState(*job.conclude)
        self.tells = job.tells
        try:
            return perform(
                self._tasks, job.message, self, redelivered=job.redelivered, history=job.history, conclude=conclude
            )
        finally:
            self.early = None
            for variable in TASK_SCOPED:
                if variable.get():
                    variable.set(self._at_start.get(variable))

    def perform_async(self, job: JobFrame) -> Coroutine[Any, Any, JobResult]:
        """Run one job of a coroutine task, in an `asyncio.Task` of its own."""
        self.tells = job.tells
        return perform_async(self._tasks, job.message, self, redelivered=job.redelivered, history=job.history)


def _begin(
    tasks: Mapping[str, Runnable],
    message: Message,
    seat: Seat,
    redelivered: bool,
    history: int,
    conclude: FinalState | None,
) -> Ending | JobResult:
    """All that comes before the body; what became of it, if there is no body to run."""
    env = seat.env
    try:
        if message.content_type == BLOB:
            message = _with_body(tasks, message)
        fields = decode_request(message, env.accept)
    except BackendUnavailable as error:
        return _put_off(tasks, message, env, error, conclude)
    except DecodeError as error:
        return _unreadable(tasks, message, env, error, conclude)
    task = tasks.get(fields.task)
    if task is None:
        if conclude is not None:
            return _conclude_unknown(tasks, message, env, fields, conclude)
        return JobResult(states.REJECTED, Bury(f"task {fields.task!r} is not registered here", parked=True))
    policy = task.policy
    if history and policy.acks_late is False and cause_of(history) is Cause.HELD_BY_LOST_WORKER:
        history = 0  # it would have been acknowledged before its start
    attempt = attempt_of(history) if history else 1
    run = Run(task, context_of(fields, policy, env.place, redelivered, attempt), collects=True, waiting=seat.waiting)
    run.propagates = env.propagates
    ignored = policy.ignore_result if fields.ignore_result is None else fields.ignore_result
    ending = Ending(env, run, policy, fields, ignored, seat.tells)
    if fields.is_linked:
        try:
            is_patient = conclude is not None or policy.acks_late is False
            ending.workflow = read_workflow(env, tasks, run, fields, is_patient=is_patient)
        except BackendUnavailable as error:
            if conclude is None and policy.acks_late is not False:
                return _put_off(tasks, message, env, error, conclude)
            ending.workflow = hopeless_workflow(env, tasks, run, fields)
            if conclude is None:
                return _refuse(ending, error)
        except (DecodeError, BackendError, NotImplementedError) as error:
            ending.workflow = hopeless_workflow(env, tasks, run, fields)
            if conclude is None:
                return _refuse(ending, error)
    if conclude is not None:
        return _conclude(ending, conclude)
    if attempt > 1:
        log_tasks.task_repeated(fields, attempt, cause_of(history))
    if env.results.track_started if policy.track_started is None else policy.track_started:
        ending.report_start()
    return ending


def _fail_after_body(
    tasks: Mapping[str, Runnable], message: Message, seat: Seat, ending: Ending, error: BaseException
) -> JobResult:
    """Fail a task whose body has ended but whose outcome could not be processed. The body is not run again."""
    if isinstance(error, BREAK_INS):  # a second time limit, raised while the first was being handled
        ending.run.in_body = False
        if seat.guard is not None:
            seat.guard.close()
        final = FinalState(states.FAILURE, type(error).__name__, error.args)
    else:
        log_tasks.outcome_failed(ending.fields, error)
        final = FinalState(
            states.FAILURE,
            "CeleriacError",
            (f"the task ran, but processing its outcome raised {format_exception(error)}",),
        )
    try:
        return perform(tasks, message, seat, conclude=final)
    except BaseException as again:  # noqa: BLE001 - give up on hooks and workflow, and keep the message as a dead letter
        log_tasks.outcome_failed(ending.fields, again)
        cause = exception_of(final)
        records = _bare_records(message, seat.env, cause, states.FAILURE, ending.policy)
        return JobResult(states.FAILURE, Bury(reason_of(cause)), 0.0, records)


def _with_body(tasks: Mapping[str, Runnable], message: Message) -> Message:
    """The message with the large body that was taken out of it; any task of the app knows where that is."""
    task = next(iter(tasks.values()), None)
    try:
        return message if task is None else task.large_bodies().back(message)
    except (ImproperlyConfigured, BackendRejected) as error:
        raise DecodeError(f"its arguments are in a store of large bodies: {error}") from error


def _put_off(
    tasks: Mapping[str, Runnable], message: Message, env: Env, error: BackendUnavailable, conclude: FinalState | None
) -> JobResult:
    """A message whose large body cannot be had now goes back to its queue; a FAILURE if it is acknowledged already, of
    which the node knows for a run that is only concluded."""
    task = tasks.get(message.task)
    if conclude is None and task is not None and task.policy.acks_late is False:
        return _unreadable(tasks, message, env, DecodeError(f"its arguments cannot be had: {error}"), conclude)
    log_tasks.message_put_off(message.id, message.task, error)
    return JobResult(states.REJECTED, Release(_AWAY_S))


def _conclude(ending: Ending, final: FinalState) -> JobResult:
    """Hooks, record and workflow of a run whose own process is gone."""
    outcome = _outcome_of(final)
    token = enter_run(ending.run)
    try:
        ending.store_error(outcome, final.state)
        call_hooks(ending.run, outcome, ending.fields.args, ending.fields.kwargs, ending.hook_failed)
        ending.end_workflow(outcome)
    finally:
        leave_run(token)
    if ending.goes_back_after_s:  # nothing of this end is told yet
        return JobResult(states.REJECTED, Release(ending.goes_back_after_s))
    passed = () if ending.workflow is None else ending.workflow.passed
    return JobResult(final.state, ACK, 0.0, ending.records(), ending.messages(), passed=passed)


def _outcome_of(final: FinalState) -> Outcome:
    error = exception_of(final)
    einfo = ExceptionInfo(error, f"{type(error).__name__}: {error}\n")
    return Outcome(final.state, error=error, raised=error, einfo=einfo)


def _conclude_unknown(
    tasks: Mapping[str, Runnable], message: Message, env: Env, fields: RequestFields, final: FinalState
) -> JobResult:
    """Record and workflow of a task that is not known here: any other task of the app knows how to send."""
    records = _bare_records(message, env, exception_of(final), final.state)
    sender = next(iter(tasks.values()), None)
    if sender is None or not fields.is_linked:
        return JobResult(final.state, ACK, 0.0, records)
    run = Run(sender, context_of(fields, TaskPolicy(fields.task), env.place), collects=True)
    try:
        workflow = read_workflow(env, tasks, run, fields, is_patient=True)
    except (DecodeError, BackendError, NotImplementedError):
        workflow = hopeless_workflow(env, tasks, run, fields)
    outcome = _outcome_of(final)
    try:
        workflow.end(outcome)
        workflow.join(outcome)
    except BackendError as error:
        log_tasks.part_uncounted(fields, error)
        if isinstance(error, BackendUnavailable):
            return JobResult(states.REJECTED, Release(_AWAY_S))
    return JobResult(final.state, ACK, 0.0, (*records, *workflow.records), workflow.messages, passed=workflow.passed)


def _refuse(ending: Ending, error: Exception) -> JobResult:
    """Something follows this task that is not understood: to run it and drop that would lose work without a word."""
    refused = CeleriacError(f"not run: {error}")
    outcome = raised_outcome(refused)
    ending.store_error(outcome, states.FAILURE)
    if ending.workflow is not None:
        try:
            ending.workflow.end(outcome)
            if not isinstance(error, NotImplementedError):  # nobody counts parts here
                ending.workflow.join(outcome)
        except BackendError as away:
            log_tasks.part_uncounted(ending.fields, away)
    log_tasks.message_refused(ending.fields, refused)
    return JobResult(states.FAILURE, Bury(reason_of(refused)), 0.0, ending.records(), ending.messages())


def _unreadable(
    tasks: Mapping[str, Runnable], message: Message, env: Env, error: DecodeError, conclude: FinalState | None
) -> JobResult:
    """A message whose body cannot be decoded: no run, no hooks; a dead letter, and FAILURE for those who wait."""
    task = tasks.get(message.task)
    state, cause = (states.FAILURE, error) if conclude is None else (conclude.state, exception_of(conclude))
    records = _bare_records(message, env, cause, state, None if task is None else task.policy)
    log_tasks.message_unreadable(message.id, message.task, error)
    return JobResult(state, Bury(f"cannot be decoded: {reason_of(error)}"), 0.0, records)


def _bare_records(
    message: Message, env: Env, error: BaseException, state: str, policy: TaskPolicy | None = None
) -> tuple[Record, ...]:
    """The record of an error, as far as headers alone tell whether and for whom it is wanted."""
    try:
        head = decode_head(message, env.accept)
    except DecodeError:
        head = Head(message.id, message.task)
    ignored = head.ignore_result
    if ignored is None:
        ignored = policy is not None and policy.ignore_result
    if ignored and not (policy is not None and policy.store_errors_even_if_ignored):
        return ()
    record_head = RecordHead(
        head.id,
        head.group,
        head.parent_id,
        expires_s=env.results.expires_s,
        reply_to=message.reply_to,
        serializer=env.serializer,
    )
    return (failure_record(record_head, error, None, env.clock.wall(), state),)
