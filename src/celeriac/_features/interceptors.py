"""Which features take part in a delivery, and in which order.

A child asks for them as ``task._celeriac.run_interceptors``. Each feature is imported at its first use, so that a program
loads only those that it needs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from celeriac._client.protocols import TaskLike
from celeriac._core.model.marks.durable import COPY_PROPERTY
from celeriac._core.model.marks.replacements import holds_back_others, is_watched
from celeriac._core.model.marks.ticks import TICK_HEADER, has_fixed_id
from celeriac._core.model.runs.streams import STREAMS_PROPERTY

if TYPE_CHECKING:
    from celeriac._core.engine.effects import FinalState
    from celeriac.worker.child.interceptors import DeliveredCall, RunInterceptor


def make_interceptors(
    task: TaskLike, delivery: DeliveredCall, final_state: FinalState | None
) -> Sequence[RunInterceptor]:
    """Return the interceptors of a delivery, in the order in which they decide."""
    policy = delivery.builder.policy
    interceptors: list[RunInterceptor] = []
    # This interceptor comes first, because equal calls regard a replacement as lost if it has no record.
    if is_watched(delivery.message) or holds_back_others(policy, delivery.builder.fields):
        from celeriac._features.equal_calls.replacement_interceptor import ReplacementInterceptor

        interceptors.append(ReplacementInterceptor(delivery, task.app))
    # A message that has already ended a member of `durable.call` must not run again.
    # `history` is 0 at the first delivery. A member has a callback, a chain or a chord (`is_linked`).
    may_have_run = delivery.history > 0 or final_state is not None
    if may_have_run and delivery.builder.fields.is_linked:
        from celeriac._features.durable.member_ends import MemberInterceptor

        interceptors.append(MemberInterceptor(delivery, task))
    # Nor must a message whose caller has been told of its failure.
    if delivery.history > 0:
        from celeriac.worker.child.noted_failures import NotedFailureInterceptor, may_have_notes

        if may_have_notes(delivery.tasks):
            interceptors.append(NotedFailureInterceptor(delivery))
    if policy.compares_calls:
        from celeriac._features.equal_calls.interceptor import EqualCallInterceptor

        interceptors.append(EqualCallInterceptor(delivery, task))
    # A timer of a durable task may still arrive after the option `durable` was removed. Its property identifies it.
    if policy.is_durable or COPY_PROPERTY in delivery.builder.fields.properties:
        from celeriac._features.durable.interceptor import DurableInterceptor

        return [*interceptors, DurableInterceptor(delivery, task)]
    if policy.is_atomic:
        from celeriac._features.atomic.interceptor import AtomicInterceptor

        interceptors.append(AtomicInterceptor(delivery, task))
    if TICK_HEADER in delivery.builder.fields.headers and has_fixed_id(delivery.builder.fields):
        from celeriac.worker.child.ticks import FixedIdInterceptor

        interceptors.append(FixedIdInterceptor(delivery))
    # A run that repeats a task withdraws the values that the earlier attempt has emitted.
    if policy.batch is None and (delivery.history or STREAMS_PROPERTY in delivery.builder.fields.properties):
        from celeriac._features.output.interceptor import OutputInterceptor

        interceptors.append(OutputInterceptor(delivery))
    return interceptors
