"""What is to be committed with the end of one run: record, follow-ups, verdict. The table is in `worker.perform`.

`Ending.seal` encodes what the body leaves behind, before the hooks see it; `Ending.end_workflow` adds what the hooks
asked for and, if that does not repeat the task, how its workflow ends; `Ending.performed` the verdict.
"""

from __future__ import annotations

import logging
import os
from functools import partial

from msgspec import Struct, field

from celeriac.core.execute import raised_outcome, release
from celeriac.model import states
from celeriac.model.call import RequestFields
from celeriac.model.context import LINKS, DeferredStart, Run, amend_fields, get_current_run
from celeriac.model.errors import BackendError, BackendUnavailable, EncodeError, ImproperlyConfigured, Reject, Replaced
from celeriac.model.history import Cause
from celeriac.model.message import Ack, Bury, Message, Record, Release, Verdict
from celeriac.model.policy import TaskPolicy
from celeriac.model.result_handle import ResultHandle, tuple_if_handle
from celeriac.model.run import JobResult, Outcome, OutcomeSummary
from celeriac.wire.exceptions import format_exception
from celeriac.wire.protocol2 import encode_call
from celeriac.wire.records import ExtendedFields, RecordHead, encode_state, encode_success
from celeriac.wire.saferepr import saferepr
from celeriac.worker.child.chords import patiently
from celeriac.worker.child.env import Env
from celeriac.worker.child.failures import failure_record, require_fit
from celeriac.worker.child.workflow import Workflow, read_workflow
from celeriac.worker.log import tasks as log_tasks
from celeriac.worker.process import exit_copy

ACK = Ack()
_REASON_CHARS_MAX = 1000
_UNCOUNTED_S = 5.0
"""The pause before a part of a chord is run again that could not be counted for long."""
_SAID_CHARS_MAX = 20_000
"""Of a traceback, those who watch are told the end."""


class Ending(Struct, eq=False):
    """What is to be committed with the end of one run."""

    env: Env
    run: Run
    policy: TaskPolicy
    fields: RequestFields
    ignored: bool
    """No result is wanted; errors may be all the same."""
    tells: bool = False
    """Somebody watches: the end is to be told as text, too."""
    workflow: Workflow | None = None
    """None if nothing follows this task."""
    record: Record | None = None
    follow_ups: list[Message] = field(default_factory=list[Message])
    unsendable: BaseException | None = None
    goes_back_after_s: float = 0.0

    def seal(self, outcome: Outcome) -> Outcome:
        """Encode what the outcome leaves behind. What cannot be encoded makes the run a failure.

        In a copy of the process that the body has made and that comes back, this ends the copy.
        """
        if self.run.is_copy:
            exit_copy(outcome.raised)  # before its hooks run twice, and its end is logged twice
        if self.run.ended_by is not None and outcome.state != states.SUCCESS:
            # The body was broken off for good: nothing it asked for on its way out counts.
            self.run.retry_calls.clear()
            outcome = broken_off(outcome, self.run.ended_by)
        if self.run.retry_calls:
            outcome = self._encode_retries(outcome)
        if not LINKS.isdisjoint(self.run.context.__dict__):
            outcome = self._relinked(outcome)
        workflow = self.workflow
        if workflow is not None:  # first of all: what follows is in the record as children, and may fail the run
            outcome = self._followed(workflow, outcome)
        state = outcome.state
        if state == states.SUCCESS:
            if not self.ignored:
                env, value = self.env, outcome.value
                if isinstance(value, ResultHandle):
                    value = value.as_tuple()
                try:
                    if self.run.check_result is not None:
                        self.run.check_result(value, env.serializer)
                    record = encode_success(self._head(), value, env.clock.wall())
                    if env.results.body_bytes_max is not None:
                        require_fit(len(record.payload), env.results.body_bytes_max, "the result")
                except Exception as error:  # noqa: BLE001 - serializers call user code
                    outcome = _refused(error, outcome.runtime_s)
                    if workflow is not None:
                        workflow.take_back()
                    self.store_error(outcome, states.FAILURE)
                else:
                    self.record = record
        elif state == states.REJECTED and self._is_final_reject(outcome):
            self.store_error(outcome, states.FAILURE)
        elif state in (states.FAILURE, states.RETRY):
            self.store_error(outcome, state)
        return outcome

    def _relinked(self, outcome: Outcome) -> Outcome:
        """Read what follows anew: the task may have changed it. What cannot be understood makes a success a failure."""
        tasks = self.env.tasks if self.workflow is None else self.workflow.tasks
        try:
            fields = amend_fields(self.fields, self.run.context)
            self.workflow = read_workflow(self.env, tasks, self.run, fields, is_patient=True)
        except Exception as error:  # noqa: BLE001 - it may have put anything there
            if outcome.state == states.SUCCESS:
                return raised_outcome(error, outcome.runtime_s)
        return outcome

    def _followed(self, workflow: Workflow, outcome: Outcome) -> Outcome:
        """Encode what follows a success; what cannot be sent makes the run a failure."""
        if outcome.state == states.SUCCESS:
            try:
                workflow.succeed(tuple_if_handle(outcome.value))
            except Exception as error:  # noqa: BLE001 - nothing of it is lost: it is what the run failed with
                return raised_outcome(error, outcome.runtime_s)
        return outcome

    def end_workflow(self, outcome: Outcome) -> Outcome:
        """After the hooks: encode the retries they asked for, and what follows any end but a success. Return the end that
        counts. A workflow that a repetition carries on has no end. Where neither is there, and the run was not ignored, there is
        nothing to do."""
        if isinstance(outcome.raised, Replaced):
            return self._replace(outcome, outcome.raised)
        if len(self.run.retry_calls) > len(self.follow_ups):
            refused = self._encode_retries(outcome)
            if refused is not outcome:
                self.store_error(refused, states.FAILURE)
                outcome = refused
        goes_back = outcome.state == states.REJECTED and not self._is_final_reject(outcome)
        if self.workflow is not None and not goes_back:
            outcome = self._end_all(self.workflow, outcome)
        return outcome

    def _replace(self, outcome: Outcome, replaced: Replaced) -> Outcome:
        """Others carry on what follows the task."""
        if replaced.headers:
            try:
                patiently(partial((self.env.counter or self.run.task).expect, replaced.headers))
            except BackendUnavailable as error:
                log_tasks.part_uncounted(self.fields, error)
                if self.policy.acks_late is not False:
                    self.goes_back_after_s = _UNCOUNTED_S
                    return raised_outcome(Reject(f"its chord was not noted: {error}", requeue=True))
            except BackendError as error:  # refused for good: nothing has taken the task's place
                failed = raised_outcome(error, outcome.runtime_s)
                self.store_error(failed, states.FAILURE)
                return failed if self.workflow is None else self._end_all(self.workflow, failed)
        self.follow_ups += replaced.messages
        return outcome

    def _end_all(self, workflow: Workflow, outcome: Outcome) -> Outcome:
        """Tell the tasks behind one that has not ended well, and count a part of a chord. Where that cannot be done now, the
        run goes back to its queue and leaves nothing; where it never can be, the end of the task stands."""
        try:
            if outcome.state != states.SUCCESS:
                workflow.end(outcome)
            workflow.join(outcome)
        except BackendError as error:
            log_tasks.part_uncounted(self.fields, error)
            # What the store refuses it will refuse again, and the body would run for ever.
            if self.policy.acks_late is not False and isinstance(error, BackendUnavailable):
                workflow.take_back()
                self.record = None
                self.goes_back_after_s = _UNCOUNTED_S
                return raised_outcome(Reject(f"its part of a chord was not counted: {error}", requeue=True))
        return outcome

    def calls_in_place(self, outcome: Outcome) -> bool:
        """True if `end_workflow` may block: it calls error callbacks, which are code of the user's, or tells the result store
        of chords and their parts."""
        workflow = self.workflow
        if workflow is None:
            return isinstance(outcome.raised, Replaced)
        if workflow.place is not None or workflow.headers or workflow.pages():
            return True
        return outcome.state != states.SUCCESS and (bool(self.fields.chain) or workflow.calls_in_place())

    def _is_final_reject(self, outcome: Outcome) -> bool:
        return self.policy.acks_late is False or not (isinstance(outcome.raised, Reject) and outcome.raised.requeue)

    def _encode_retries(self, outcome: Outcome) -> Outcome:
        """Encode the retries that have not been yet; a failure to do so fails the run."""
        calls = self.run.retry_calls
        try:
            for call in calls[len(self.follow_ups) :]:
                message = encode_call(call, protocol=self.fields.protocol)  # others read it, too
                require_fit(len(message.body), self.env.results.body_bytes_max, "the message of the retry")
                self.follow_ups.append(message)
        except Exception as error:  # noqa: BLE001 - serializers call user code
            del calls[len(self.follow_ups) :]
            self.unsendable = error
            return _refused(error, outcome.runtime_s)
        return outcome

    def store_error(self, outcome: Outcome, state: str) -> None:
        """Encode the record of an exception, if it is wanted."""
        error = outcome.error
        if error is None or (self.ignored and not self.policy.store_errors_even_if_ignored):
            return
        bytes_max = self.env.results.body_bytes_max
        now = self.env.clock.wall()
        self.record = failure_record(self._head(), error, outcome.traceback, now, state, bytes_max)

    def _head(self) -> RecordHead:
        fields, env = self.fields, self.env
        children = self.run.context.__dict__.get("children", ())
        return RecordHead(
            fields.id,
            fields.group,
            fields.parent_id,
            [tuple_if_handle(child) for child in children] if children else (),
            _extended(fields, env.place.hostname) if env.results.extended else None,
            env.results.expires_s,
            fields.reply_to,
            env.serializer,
            env.results.compression,
        )

    def report_start(self) -> None:
        """Write that the run has begun, if results of this task are kept and somebody writes."""
        on_started = self.env.on_started
        if on_started is not None and not self.ignored:
            meta = {"pid": os.getpid(), "hostname": self.env.place.hostname}
            self.run.started = DeferredStart(encode_state(self._head(), states.STARTED, meta), on_started)
            on_started(self.run.started.record)

    def hook_failed(self, hook: str, error: BaseException) -> None:
        """A hook raised: say so, and go on."""
        log_tasks.hook_failed(self.fields, hook, error)

    def performed(self, outcome: Outcome) -> JobResult:
        """All that is to be committed, after `end_workflow`. The run is over; the frames that its exception holds are let
        go."""
        state = outcome.state
        verdict = ACK if state == states.SUCCESS else self._verdict(outcome)
        said = None
        try:
            if state != states.SUCCESS or log_tasks.logger.isEnabledFor(logging.INFO):
                log_tasks.task_ended(self.run.task, self.fields, outcome, resent=bool(self.follow_ups))
            if self.tells:
                said = self._said(outcome)
        except self.run.propagates:
            raise
        except BaseException as error:  # noqa: BLE001 - a log line or an event never changes the outcome
            log_tasks.outcome_failed(self.fields, error)
        if state == states.REJECTED and self._is_final_reject(outcome):
            state = states.FAILURE
        if outcome.raised is not None:
            release(outcome.raised)
        records = (() if self.record is None else (self.record,)) if self.workflow is None else self.records()
        messages = tuple(self.follow_ups) if self.workflow is None else self.messages()
        if self.env.results.blob_bytes_min is not None:
            records, messages = self._lightened(records, messages)
        # A repetition begins where this run began.
        passed = () if self.workflow is None or self.run.retry_calls else self.workflow.passed
        return JobResult(state, verdict, outcome.runtime_s, records, messages, said, passed)

    def is_heavy(self) -> bool:
        """True if `performed` may block: it puts large bodies away."""
        least = self.env.results.blob_bytes_min
        if least is None:
            return False
        sizes = (*(len(each.payload) for each in self.records()), *(len(each.body) for each in self.messages()))
        return max(sizes, default=0) >= least

    def _lightened(
        self, records: tuple[Record, ...], messages: tuple[Message, ...]
    ) -> tuple[tuple[Record, ...], tuple[Message, ...]]:
        """Without large bodies. Where those cannot be put away now, they travel: what has run must not run again for
        that."""
        try:
            large = self.run.task.large_bodies()
            return tuple(map(large.record_away, records)), tuple(large.away(messages))
        except (BackendError, ImproperlyConfigured) as error:
            log_tasks.bodies_not_put_away(self.fields, error)
            return records, messages

    def _said(self, outcome: Outcome) -> OutcomeSummary:
        """The end as text. Before the exception's frames are let go."""
        if outcome.state == states.SUCCESS:
            return OutcomeSummary(_writable(saferepr(outcome.value, self.run.task.resultrepr_maxsize)))
        error = outcome.raised if outcome.error is None else outcome.error
        text = None if error is None else _writable(saferepr(error))
        traceback = None if outcome.traceback is None else _writable(outcome.traceback[-_SAID_CHARS_MAX:])
        return OutcomeSummary(text, traceback, outcome.state == states.REJECTED)

    def records(self) -> tuple[Record, ...]:
        """All records that are committed with this end."""
        own = () if self.record is None else (self.record,)
        return own if self.workflow is None else (*own, *self.workflow.records)

    def messages(self) -> tuple[Message, ...]:
        """All messages that are committed with this end."""
        if self.workflow is None or self.run.retry_calls:  # a repetition carries the workflow on
            return tuple(self.follow_ups)
        return (*self.follow_ups, *self.workflow.messages)

    def _verdict(self, outcome: Outcome) -> Verdict:
        """The table of this module."""
        state, policy = outcome.state, self.policy
        if state in (states.SUCCESS, states.RETRY, states.IGNORED) or policy.acks_late is False:
            return ACK
        if state == states.REJECTED:
            raised = outcome.raised
            if isinstance(raised, Reject) and raised.requeue:
                return Release(
                    self.goes_back_after_s, cause=Cause.NOT_STORED if self.goes_back_after_s else Cause.REQUEUED
                )
            return Bury(f"rejected: {reason_of(raised)}")
        if self.unsendable is not None:
            return Bury(f"its retry could not be sent: {reason_of(self.unsendable)}")
        if policy.acks_on_failure is False:
            return Bury(f"failed: {reason_of(outcome.error)}")
        return ACK


def broken_off(outcome: Outcome, error: BaseException) -> Outcome:
    """The outcome of a body that a hard limit or a termination has ended, however it has left."""
    raised = outcome.raised
    if isinstance(raised, type(error)):
        if not raised.args:
            raised.args = error.args  # lost on the way to another thread
        return outcome
    release(outcome.raised)
    return raised_outcome(error, outcome.runtime_s)


def _refused(error: Exception, runtime_s: float) -> Outcome:
    """The failure of a run whose end cannot be encoded."""
    if not isinstance(error, EncodeError):
        wrapped = EncodeError(format_exception(error))
        wrapped.__cause__ = error
        error = wrapped
    return raised_outcome(error, runtime_s)


def reason_of(error: BaseException | None) -> str:
    """Why a message is a dead letter, bounded."""
    if isinstance(error, Reject):
        return _writable(str(error.reason)[:_REASON_CHARS_MAX])
    return "" if error is None else format_exception(error)[:_REASON_CHARS_MAX]


def _writable(text: str) -> str:
    """Text that any file takes: what is only said must not make an outcome one that cannot be told."""
    return text if text.isascii() else text.encode("utf-8", "backslashreplace").decode("utf-8")


def _extended(fields: RequestFields, hostname: str) -> ExtendedFields:
    return ExtendedFields(
        fields.shadow or fields.task,
        fields.args,
        fields.kwargs,
        hostname,
        fields.retries,
        fields.queue,
        fields.stamped_headers,
        fields.stamps,
    )


def _forked() -> None:
    """In a forked copy of the process: all runs that the caller is in are copies."""
    run = get_current_run()
    while run is not None:
        run.is_copy = True
        run = run.parent


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)
