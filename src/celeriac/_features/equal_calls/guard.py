"""Calls that take the outcome of another: equal calls of a unique or debounced task, and a second call of a durable one.

Neither the body nor the hooks of such a call run.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from celeriac._core.engine.effects import FinalState
from celeriac._core.execution.body import raised_outcome
from celeriac._core.execution.failures import failure_record, require_fit
from celeriac._core.execution.workflow import fallback_workflow, read_workflow
from celeriac._core.logs import tasks as log_tasks
from celeriac._core.model import states
from celeriac._core.model.context import cleared_links, enter_run, leave_run
from celeriac._core.model.durable import Duplicate
from celeriac._core.model.equal_calls import STAMP_PROPERTY, WAITING_PROPERTY, Postponed, SharedOutcome, Superseded
from celeriac._core.model.errors import BackendUnavailable, DecodeError, Replaced, TaskError, TaskRevokedError
from celeriac._core.model.message import Bury, Message, Record, Release
from celeriac._core.model.result_handle import tuple_if_handle
from celeriac._core.model.run import JobResult, Outcome, OutcomeSummary, Runnable
from celeriac._core.wire.arguments import restore_result
from celeriac._core.wire.headers import encode_mapping
from celeriac._core.wire.protocol2 import decode_head
from celeriac._core.wire.records import RecordHead, encode_success
from celeriac.worker.child.env import ExecutionSlot
from celeriac.worker.child.outcome import ACK, OutcomeBuilder

_UNAVAILABLE_DELAY_S = 5.0
_SUPERSEDED = FinalState(
    states.REVOKED, "TaskRevokedError", ("superseded by a later call",), discard_reason="superseded"
)


def pass_gate(
    tasks: Mapping[str, Runnable], message: Message, builder: OutcomeBuilder, slot: ExecutionSlot, history: int
) -> JobResult | FinalState | None:
    """Return None to run a unique or debounced call, a final state to record instead, or the result of its job."""
    gate = builder.gate
    assert gate is not None
    if builder.policy.is_durable and (slot.is_cancelled or _has_expired(message, builder)):
        return None  # its journal ends it
    try:
        decision = gate.decide(is_redelivered=history > 0)
        if isinstance(decision, SharedOutcome):
            return _answer_equal_call(tasks, builder, decision)
    except BackendUnavailable as error:
        log_tasks.message_postponed(message.id, message.task, error)
        decision = Postponed(_UNAVAILABLE_DELAY_S)
    if isinstance(decision, Superseded):
        gate.withdraw()
        return _SUPERSEDED
    if decision is not None:
        return _requeue(
            message, builder, decision, skips_limits=builder.policy.limits is not None and not message.ordered
        )
    if WAITING_PROPERTY in builder.fields.properties:
        return _requeue(message, builder, Postponed(0.0), skips_limits=False)
    return None


def _has_expired(message: Message, builder: OutcomeBuilder) -> bool:
    expires_at = decode_head(message, builder.env.accept).expires_at
    return expires_at is not None and expires_at <= builder.env.clock.wall()


def _requeue(message: Message, builder: OutcomeBuilder, postponed: Postponed, *, skips_limits: bool) -> JobResult:
    """Delay a message. A copy takes its place if it needs other properties, or is already acknowledged."""
    properties = dict(builder.fields.properties)
    properties.pop(WAITING_PROPERTY, None)
    if skips_limits:
        properties[WAITING_PROPERTY] = True
    if postponed.new_stamp is not None:
        properties[STAMP_PROPERTY] = postponed.new_stamp.encode()
    if properties != builder.fields.properties:
        message = replace(message, properties=encode_mapping("properties", properties))
    elif builder.policy.acks_late is not False:
        return JobResult(states.SKIPPED, Release(postponed.delay_s))
    # Without the exchange, which could route it to other queues again.
    copy = replace(message, eta_at=builder.env.clock.wall() + postponed.delay_s, exchange="", routing_key="")
    return JobResult(states.SKIPPED, ACK, follow_ups=(copy,))


def _answer_equal_call(
    tasks: Mapping[str, Runnable], builder: OutcomeBuilder, shared: SharedOutcome
) -> JobResult | FinalState:
    """End a call with the outcome of its owner, and let its workflow go on. Raises BackendUnavailable."""
    log_tasks.run_shared(builder.fields, shared.owner_id)
    text = f"shares the run of {shared.owner_id}"
    if shared.is_revoked:
        return FinalState(
            states.REVOKED, "TaskRevokedError", (f"{text}, which was revoked",), discard_reason="duplicate"
        )
    if shared.error is None:
        outcome = Outcome(states.SUCCESS, restore_result(builder.run, shared.value))
    else:
        outcome = replace(raised_outcome(shared.error), state=states.FAILURE)
    builder.run.context.update(dict.fromkeys(shared.cleared_links))
    token = enter_run(builder.run)
    try:
        _open_workflow(tasks, builder)
        outcome = builder.end_workflow(builder.finalize(outcome))
    finally:
        leave_run(token)
    # Monitors need the state to see that the call has ended. A failure is expected, because the owner has reported it.
    return _answered(builder, outcome.state, OutcomeSummary(text, is_expected=True, discard_reason="duplicate"))


def share_run(builder: OutcomeBuilder, outcome: Outcome, result: JobResult) -> None:
    """Tell equal calls what has become of a run."""
    gate = builder.gate
    assert gate is not None
    run = builder.run
    if isinstance(result.verdict, Bury) and result.verdict.parked:  # its arguments do not fit, so it has not started
        gate.withdraw()
    elif isinstance(result.verdict, Release):
        gate.record_queued(builder.fields.queue, builder.env.clock.wall() + result.verdict.after_s)
    elif builder.follow_ups and (run.retry_calls or result.state == states.SUSPENDED):
        continuation = builder.follow_ups[0]
        gate.record_queued(continuation.queue, continuation.eta_at or 0.0)
    elif isinstance(outcome.raised, Replaced):
        gate.record_replaced()
    elif result.state == states.IGNORED:
        text = f"task {builder.fields.task}[{builder.fields.id}] has raised Ignore, so it has no result"
        share_end(builder, raised_outcome(TaskError(text)))
    elif result.state == states.SUCCESS or (result.state == states.FAILURE and run.ended_by is None):
        share_end(builder, outcome)
    # Otherwise the node decides, and a failure path or another delivery follows.


def share_end(builder: OutcomeBuilder, outcome: Outcome) -> None:
    """Give equal calls the final outcome of a call, even if its own result is ignored."""
    assert builder.gate is not None
    if not builder.run.retry_calls:
        builder.gate.record_end(_shared_record(builder, outcome), cleared_links(builder.fields, builder.run.context))


def _shared_record(builder: OutcomeBuilder, outcome: Outcome) -> Record | None:
    env = builder.env
    results = env.results
    head = RecordHead(
        builder.fields.id,
        expires_s=results.lifetime_s(builder.policy),
        serializer=env.serializer,
        compression=results.compression,
    )
    if outcome.error is not None:
        state = states.REVOKED if outcome.state == states.REVOKED else states.FAILURE
        return failure_record(head, outcome.error, None, env.clock.wall(), state, results.body_bytes_max)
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


def answer_duplicate(tasks: Mapping[str, Runnable], builder: OutcomeBuilder, duplicate: Duplicate) -> JobResult:
    """Give the second call of a durable task, and the steps after it, their outcome. Raises BackendUnavailable."""
    value = restore_result(builder.run, duplicate.value)
    outcome = Outcome(states.SUCCESS, value) if duplicate.error is None else raised_outcome(duplicate.error)
    if duplicate.workflow == "same" and isinstance(duplicate.error, TaskRevokedError):
        builder.store_error(outcome, states.REVOKED)
    elif duplicate.workflow == "same":
        builder.finalize(outcome)
    elif duplicate.workflow == "of_caller":
        _open_workflow(tasks, builder)
        if duplicate.error is None:
            outcome = builder.finalize(outcome)
        builder.end_workflow(outcome)
    else:
        fields = builder.fields
        # Nothing has failed that the callbacks could handle.
        builder.source = replace(builder.source, request=replace(fields, callbacks=None, errbacks=None))
        _open_workflow(tasks, builder)
        text = (
            f"task {fields.task}[{fields.id}] was sent twice, and only the steps after its first call follow it; "
            "give those steps fixed ids too"
        )
        builder.end_workflow(raised_outcome(TaskError(text)))
    return _answered(builder, states.SKIPPED, OutcomeSummary(discard_reason="duplicate"))


def _answered(builder: OutcomeBuilder, state: str, summary: OutcomeSummary) -> JobResult:
    if builder.requeue_after_s:
        return JobResult(states.SKIPPED, Release(builder.requeue_after_s))
    return JobResult(state, ACK, records=builder.records(), follow_ups=builder.messages(), summary=summary)


def _open_workflow(tasks: Mapping[str, Runnable], builder: OutcomeBuilder) -> None:
    try:
        builder.workflow = read_workflow(builder.env, tasks, builder.run, builder.fields)
        builder.workflow.preload_id_secret()
    except (DecodeError, NotImplementedError):
        builder.workflow = fallback_workflow(builder.env, tasks, builder.run, builder.fields)
