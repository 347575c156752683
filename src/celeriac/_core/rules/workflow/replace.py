"""Task replacement. The replacement inherits the task's id, its successors and its chord membership."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from celeriac._core.model.marks.internal_tasks import ACCUMULATE_TASK
from celeriac._core.model.workflows.canvas import (
    Expression,
    FollowingSteps,
    Leaf,
    add_error_link,
    add_link,
    is_empty,
    with_tasks,
)
from celeriac._core.rules.workflow.build import concatenate, ends_in_group
from celeriac._core.rules.workflow.start import NewId, StartAction, as_part, freeze, starts

E_EMPTY = "a task cannot be replaced by an empty chain: nothing would give its result; return it instead"


class ReplacedTask(Struct, frozen=True):
    """The values that a replacement inherits from the replaced task."""

    task_id: str
    nesting: int = 0
    """The number of earlier replacements."""
    callbacks: tuple[Expression, ...] = ()
    errbacks: tuple[Expression, ...] = ()
    rest: FollowingSteps | None = None
    """The remaining chain steps in reverse order."""
    position: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The task's group id, its index in the group, and the body of its chord."""
    stamps: Mapping[str, Any] = field(default_factory=dict[str, Any])
    reply_to: str = ""
    collector_options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The options of the task that collects the results of a final group."""


def replacement(expression: Expression, standing: ReplacedTask, new_id: NewId) -> Iterator[StartAction]:
    """Return the actions that start `expression` in place of a task. Raises as `in_place_of`."""
    return starts(in_place_of(expression, standing, new_id), rest=standing.rest)


def in_place_of(expression: Expression, standing: ReplacedTask, new_id: NewId) -> Expression:
    """Return `expression` frozen, with all that it inherits from a task except the later steps.

    An expression that ends in a group produces the list of the group's results.

    Raises:
        ValueError: The expression is an empty chain.
    """
    if ends_in_group(expression):
        expression = concatenate(expression, Leaf(ACCUMULATE_TASK, (), {"index": 0}, standing.collector_options))
    elif is_empty(expression):
        raise ValueError(E_EMPTY)
    for callback in standing.callbacks:
        expression = add_link(expression, callback)
    for errback in standing.errbacks:
        expression = add_error_link(expression, errback)
    expression = with_tasks(expression, lambda leaf: _with_inherited(leaf, standing))
    frozen = freeze(expression, new_id, standing.task_id, standing.reply_to)
    # Also in place of an id of its own, or the task's result would never arrive.
    return as_part(frozen, {**standing.position, "task_id": standing.task_id})


def _with_inherited(leaf: Leaf, standing: ReplacedTask) -> Leaf:
    """Return a task of the replacement with the nesting depth and the inherited stamps. Its own stamps win."""
    own = leaf.options
    names = [name for name in standing.stamps if name not in (own.get("stamped_headers") or ())]
    options = {**own, "replaced_task_nesting": standing.nesting + 1}
    if names:
        options["stamped_headers"] = [*(own.get("stamped_headers") or ()), *names]
        options.update((name, standing.stamps[name]) for name in names)
    return replace(leaf, options=options)
