"""The messages to send after a task of a workflow has finished.

| Outcome | Callbacks | Rest of the chain | Error callbacks |
|---|---|---|---|
| SUCCESS | sent with the result | next step is sent with the result | - |
| FAILURE, final REJECTED | - | every step is FAILURE with the same exception | called or sent |
| REVOKED (cancelled, expired, terminated) | - | every step is REVOKED | - |
| RETRY, or another outcome after a retry was sent | move to the retry | moves to the retry | move to the retry |
| requeued | left to the next run | left to the next run | left to the next run |
| IGNORED | - | - | - |
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec import Struct

from celeriac._core.model.workflows.canvas import Chain, Expression, FollowingSteps, Group
from celeriac._core.rules.workflow.start import Handle, NewId, StartAction, freeze, handle_of, starts


class Links(Struct, frozen=True):
    """The workflow links of a message."""

    callbacks: tuple[Expression, ...] = ()
    errbacks: tuple[Expression, ...] = ()
    next_step: tuple[Expression, ...] = ()
    """The next step of the chain. Empty if the task is the last step or not in a chain."""
    rest: FollowingSteps | None = None
    """The steps after the next one, in reverse order, as they were received."""
    reply_to: str = ""


class SuccessActions(Struct, frozen=True):
    """The actions that follow a task's success."""

    callbacks: tuple[StartAction, ...] = ()
    next_step: tuple[StartAction, ...] = ()
    """Unlike the callbacks, it runs in the name of the task's workflow, and is revoked with it."""
    children: tuple[Handle, ...] = ()
    """Results to record as children of the task."""


def after_success(links: Links, value: Any, new_id: NewId) -> SuccessActions:
    """Return the actions to take after a task has returned `value`.

    A single callback is sent by itself. Several are sent as one group, except that callbacks that are groups stay
    separate.
    """
    actions: list[StartAction] = []
    children: list[Handle] = []

    def begin(expression: Expression, rest: FollowingSteps | None = None) -> None:
        frozen = freeze(expression, new_id, None, links.reply_to)
        actions.extend(starts(frozen, (value,), rest=rest))
        # The later steps of a chain are reachable from its first step.
        child = handle_of(frozen.steps[0] if isinstance(frozen, Chain) and frozen.steps else frozen)
        if child is not None:
            children.append(child)

    together = [expression for expression in links.callbacks if not isinstance(expression, Group)]
    for expression in links.callbacks:
        if isinstance(expression, Group) or len(together) == 1:
            begin(expression)
    if len(together) > 1:
        begin(Group(tuple(together)))

    callbacks = tuple(actions)
    actions.clear()
    for step in links.next_step:
        begin(step, links.rest if links.rest is not None else ())
    return SuccessActions(callbacks, tuple(actions), tuple(children))


def errback_starts(
    errbacks: Sequence[Expression], failed_id: str, reply_to: str, new_id: NewId
) -> tuple[StartAction, ...]:
    """Return the actions that send error callbacks as one group, with the failed task's id as first argument."""
    if not errbacks:
        return ()
    group = freeze(Group(tuple(errbacks)), new_id, None, reply_to)
    return tuple(starts(group, (failed_id,)))
