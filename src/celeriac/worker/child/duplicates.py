"""The answer to a second call of a durable task that has ended. Neither its body nor its hooks run."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from celeriac.core.execute import raised_outcome
from celeriac.execution.workflow import fallback_workflow, read_workflow
from celeriac.model import states
from celeriac.model.durable import Duplicate
from celeriac.model.errors import DecodeError, TaskError, TaskRevokedError
from celeriac.model.message import Release
from celeriac.model.run import JobResult, Outcome, OutcomeSummary, Runnable
from celeriac.wire.arguments import restore_result
from celeriac.worker.child.outcome import ACK, OutcomeBuilder


def answer_duplicate(tasks: Mapping[str, Runnable], builder: OutcomeBuilder, duplicate: Duplicate) -> JobResult:
    """Give the sender, and the steps that follow this call, their outcome. Raises BackendUnavailable."""
    value = restore_result(builder.run, duplicate.value)
    own = Outcome(states.SUCCESS, value) if duplicate.error is None else raised_outcome(duplicate.error)
    if duplicate.workflow == "same" and isinstance(duplicate.error, TaskRevokedError):
        builder.store_error(own, states.REVOKED)
    elif duplicate.workflow == "same":
        builder.finalize(own)
    elif duplicate.workflow == "of_caller":
        _open_workflow(tasks, builder)
        builder.end_workflow(builder.finalize(own) if duplicate.error is None else own)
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
    if builder.requeue_after_s:
        return JobResult(states.SKIPPED, Release(builder.requeue_after_s))
    summary = OutcomeSummary(discard_reason="duplicate")
    return JobResult(states.SKIPPED, ACK, records=builder.records(), follow_ups=builder.messages(), summary=summary)


def _open_workflow(tasks: Mapping[str, Runnable], builder: OutcomeBuilder) -> None:
    try:
        builder.workflow = read_workflow(builder.env, tasks, builder.run, builder.fields)
        builder.workflow.preload_id_secret()
    except (DecodeError, NotImplementedError):
        builder.workflow = fallback_workflow(builder.env, tasks, builder.run, builder.fields)
