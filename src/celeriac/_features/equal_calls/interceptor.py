"""The worker's part in equal calls: it asks the gate whether a call runs, and shares the outcome of one that did.

The gate (`gate.py`) decides which of the equal calls runs, and `recorder.py` stores the progress of that leader. A
call that does not run takes the outcome of the leader. Its workflow goes on with that outcome, but neither its body nor
its hooks are called. A debounced call whose outcome nothing needs is instead revoked as superseded.

A call that has to wait for the decision returns to its queue with a delay. It may then get `WAITING_PROPERTY`, with
which the node lets it pass the task's rate and concurrency limits, because it will only be compared again.
"""

from __future__ import annotations

from msgspec.structs import replace

from celeriac._client.protocols import TaskLike
from celeriac._core.engine.effects import FinalState
from celeriac._core.engine.settle import SUPERSEDED_FINAL
from celeriac._core.execution.body import raised_outcome
from celeriac._core.execution.failures import failure_record, require_fit
from celeriac._core.logs import tasks as log_tasks
from celeriac._core.model import states
from celeriac._core.model.calls.result_handle import tuple_if_handle
from celeriac._core.model.errors import BackendUnavailable, Replaced, TaskError
from celeriac._core.model.marks.durable import caller_in, describe_shared_member
from celeriac._core.model.marks.equal_calls import STAMP_PROPERTY, WAITING_PROPERTY
from celeriac._core.model.message import Bury, Message, Record, Requeue
from celeriac._core.model.runs.context import cleared_links, enter_run, leave_run
from celeriac._core.model.runs.run import JobResult, Outcome, OutcomeSummary
from celeriac._core.wire.arguments import is_array_result, restore_result
from celeriac._core.wire.headers import encode_mapping
from celeriac._core.wire.protocol2 import decode_head
from celeriac._core.wire.records import RecordHead, encode_success
from celeriac._features.durable.journals.store import journals_of
from celeriac._features.equal_calls.delivery import ComparedDelivery
from celeriac._features.equal_calls.gate import CallGate, Postponed, SharedOutcome, Superseded
from celeriac._features.equal_calls.recorder import CallRecorder
from celeriac.worker.child.interceptors import UNAVAILABLE_DELAY_S, DeliveredCall, RunInterceptor
from celeriac.worker.child.outcome import ACK, OutcomeBuilder


class EqualCallInterceptor(RunInterceptor):
    """Lets the equal calls of a unique or debounced task share one run."""

    def __init__(self, delivery: DeliveredCall, task: TaskLike) -> None:
        self._delivery = delivery
        self._builder = delivery.builder
        self._app = task.app
        compared = ComparedDelivery(task, delivery.builder.fields)
        self._gate = CallGate(compared)
        self._recorder = CallRecorder(compared, delivery.builder.run)

    def admit(self, final_state: FinalState | None) -> JobResult | FinalState | None:
        """Let the call run, delay it, revoke it in favor of a later one, or end it with the outcome of its leader."""
        if final_state is not None:
            return final_state

        delivery = self._delivery
        message = delivery.message
        builder = self._builder
        if caller_in(builder.fields.chain) is not None:  # its caller does not define the task, or would have refused it
            return FinalState(states.FAILURE, "ImproperlyConfigured", (describe_shared_member(message.task),))
        if builder.policy.is_durable and (delivery.slot.is_cancelled or _has_expired(message, builder)):
            return None  # the interceptor of durable tasks ends it, and lets it run its undos first if it has begun

        try:
            decision = self._gate.decide(is_redelivered=delivery.history > 0)
            if isinstance(decision, SharedOutcome):
                if builder.policy.is_durable and self._has_own_run(decision):
                    # The interceptor of durable tasks answers a second send, without sending its callbacks again.
                    return None
                return _answer_equal_call(delivery, decision)
        except BackendUnavailable as error:
            log_tasks.message_postponed(message.id, message.task, error)
            decision = Postponed(UNAVAILABLE_DELAY_S)

        if isinstance(decision, Superseded):
            self._recorder.record_superseded(decision.successor_id)
            return SUPERSEDED_FINAL

        if decision is not None:
            skips_limits = builder.policy.limits is not None and not message.ordered
            return _requeue(message, builder, decision, is_waiting=skips_limits or builder.policy.debounce is not None)
        if WAITING_PROPERTY in builder.fields.properties:
            # The call is to run, but its message has skipped the task's limits. A copy without the property is subject
            # to them. The node publishes that copy only if it cannot keep the message.
            return _requeue(message, builder, Postponed(0.0), is_waiting=False)
        return None

    def _has_own_run(self, shared: SharedOutcome) -> bool:
        """Return whether a durable task with this id has begun, so that it keeps its outcome. Raises BackendUnavailable."""
        message = self._delivery.message
        if shared.leader_id == message.id:
            return True

        journals = (stored.journal for stored in journals_of(self._app, [message.id], unreadable=set()))
        return any(journal.current_message is not None and journal.task == message.task for journal in journals)

    def start(self) -> None:
        """Show equal calls that this one is running."""
        self._recorder.start()

    def record_outcome(self, outcome: Outcome, result: JobResult) -> None:
        """Tell equal calls what has become of the run."""
        recorder = self._recorder
        builder = self._builder
        run = builder.run

        if isinstance(result.verdict, Bury) and result.verdict.parked:
            # The arguments do not fit, so the call has not started.
            recorder.withdraw()
        elif isinstance(result.verdict, Requeue):
            recorder.record_queued(builder.fields.queue, builder.env.clock.wall() + result.verdict.after_s)
        elif builder.follow_ups and (run.retry_calls or result.state == states.SUSPENDED):
            continuation = builder.follow_ups[0]
            recorder.record_queued(continuation.queue, continuation.eta_at or 0.0)
        elif isinstance(outcome.raised, Replaced):
            recorder.record_replaced()
        elif result.state == states.IGNORED:
            text = f"task {builder.fields.task}[{builder.fields.id}] has raised Ignore, so it has no result"
            self.record_final_state(raised_outcome(TaskError(text), outcome.runtime_s))
        elif result.state == states.SUCCESS or (result.state == states.FAILURE and run.ended_by is None):
            self.record_final_state(outcome)
        # Otherwise the node decides, and a failure path or another delivery follows.

    def stop(self) -> None:
        """Stop showing that the call is running."""
        self._recorder.stop()

    def record_final_state(self, outcome: Outcome) -> None:
        """Give equal calls the final outcome of this one, even if its own result is ignored, or leave the work to them."""
        builder = self._builder
        if outcome.state == states.REVOKED:
            self._recorder.record_revoked()
        elif not builder.run.retry_calls:
            links = cleared_links(builder.fields, builder.run.context)
            had_arrays = is_array_result(outcome.value, builder.run.dump_result)
            self._recorder.record_end(_shared_record(builder, outcome), links, outcome.runtime_s, had_arrays=had_arrays)


def _has_expired(message: Message, builder: OutcomeBuilder) -> bool:
    expires_at = decode_head(message, builder.env.accept).expires_at
    return expires_at is not None and expires_at <= builder.env.clock.wall()


def _requeue(message: Message, builder: OutcomeBuilder, postponed: Postponed, *, is_waiting: bool) -> JobResult:
    """Return a message to its queue with a delay, and with `WAITING_PROPERTY` if `is_waiting`.

    The message itself is requeued if possible. A copy is published in its place if it needs other properties, or if the
    task is at-most-once, so that the message is already acknowledged.
    """
    properties = dict(builder.fields.properties)
    properties.pop(WAITING_PROPERTY, None)
    if is_waiting:
        properties[WAITING_PROPERTY] = True
    if postponed.new_stamp is not None:
        properties[STAMP_PROPERTY] = postponed.new_stamp.encode()

    if properties != builder.fields.properties:
        message = replace(message, properties=encode_mapping("properties", properties))
    elif builder.policy.acks_late is not False:
        return JobResult(states.SKIPPED, Requeue(postponed.delay_s))

    # Without the exchange, which could route it to other queues again.
    copy = replace(message, eta_at=builder.env.clock.wall() + postponed.delay_s, exchange="", routing_key="")
    return JobResult(states.SKIPPED, ACK, follow_ups=(copy,))


def _answer_equal_call(delivery: DeliveredCall, shared: SharedOutcome) -> JobResult:
    """End a call with the outcome of its leader, and let its workflow go on. Raises BackendUnavailable."""
    builder = delivery.builder
    log_tasks.run_shared(builder.fields, shared.leader_id)
    text = f"shares the run of {shared.leader_id}"

    if shared.error is None:
        outcome = Outcome(states.SUCCESS, restore_result(builder.run, shared.value, had_arrays=shared.had_arrays))
    else:
        outcome = replace(raised_outcome(shared.error), state=states.FAILURE)

    builder.run.context.update(dict.fromkeys(shared.cleared_links))
    token = enter_run(builder.run)
    try:
        delivery.open_workflow()
        outcome = builder.end_workflow(builder.finalize(outcome))
    finally:
        leave_run(token)

    # Monitors need the state to see that the call has ended. A failure is expected, because the leader has reported it.
    return delivery.result_without_body(
        outcome.state, OutcomeSummary(text, is_expected=True, discard_reason="duplicate")
    )


def _shared_record(builder: OutcomeBuilder, outcome: Outcome) -> Record | None:
    """Encode the leader's outcome for the equal calls. Return None if its value cannot be encoded or is too large."""
    env = builder.env
    results = env.results
    head = RecordHead(
        builder.fields.id,
        expires_s=results.lifetime_s(builder.policy),
        serializer=env.serializer,
        compression=results.compression,
    )

    if outcome.error is not None:
        return failure_record(head, outcome.error, None, env.clock.wall(), states.FAILURE, results.body_bytes_max)

    try:
        value = tuple_if_handle(outcome.value)
        if builder.run.dump_result is not None:
            value = builder.run.dump_result(value, env.serializer)
        record = encode_success(head, value, env.clock.wall())
        require_fit(len(record.payload), results.body_bytes_max, "the result")

        if results.blob_bytes_min is None:
            return record
        return builder.run.task._celeriac.large_bodies().offload_record(record)
    except Exception:  # noqa: BLE001 - serializers call user code, and an ignored result may be of any type
        return None
