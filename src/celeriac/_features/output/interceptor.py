"""The worker's part in a stream: a run that repeats a task withdraws the values of the earlier attempt.

Most tasks never emit, so a run must not ask the state store without a reason. A retry names the streams of the attempt
before it in `STREAMS_PROPERTY`. A run that was lost could not leave such a note, so its successor tries the streams that
it knows: the task's own, and that of the durable task which has called it.
"""

from __future__ import annotations

from celeriac._core.engine.effects import FinalState
from celeriac._core.model.marks.attempts import Cause, cause_of
from celeriac._core.model.runs.streams import STREAMS_MAX, STREAMS_PROPERTY
from celeriac._features.output.run import output_of
from celeriac.worker.child.interceptors import DeliveredCall, RunInterceptor


class OutputInterceptor(RunInterceptor):
    """Takes part in the repeated runs of a task that is not durable."""

    def __init__(self, delivery: DeliveredCall) -> None:
        self._delivery = delivery

    def admit(self, final_state: FinalState | None) -> FinalState | None:
        """Let every delivery pass. If its body does not run, the earlier attempt stays the last one."""
        return final_state

    def start(self) -> None:
        """Begin a new attempt in the streams that may have values of an earlier one."""
        builder = self._delivery.builder
        cause = cause_of(self._delivery.history)
        may_have_committed = builder.policy.is_atomic and cause is not Cause.NONE
        if may_have_committed or cause is Cause.SENT_TWICE:  # the other run may be the one that counts
            return

        output = output_of(builder.run)
        named_ids = builder.fields.properties.get(STREAMS_PROPERTY)
        task_ids = {*map(str, named_ids[:STREAMS_MAX])} if isinstance(named_ids, list) else set()
        if cause is not Cause.NONE:
            task_ids.add(builder.fields.id)
            if output.caller is not None:
                task_ids.add(output.caller.task_id)

        output.begin_attempt(task_ids)
