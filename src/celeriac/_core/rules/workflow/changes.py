"""Repeating the changes of a signature in the workflows that were built from it.

A program may change a signature after it has put it into a workflow, and expects the workflow to follow::

    workflow = group(first, second)
    first.set(queue="fast")  # the workflow now sends `first` to that queue

Expressions are immutable, so the workflow has its own copy of each task, which it may have changed too, for example by
giving it an id. The change is therefore applied as a *three-way merge* (`_changed_task`): what differs between the
signature's old and new form is repeated in the workflow's copy, and the rest of that copy stays.
`celeriac.canvas.sources` notices the changes.

Building a workflow and freezing it change its shape, but never the order of its tasks. So a task is found by its
position in `tasks_of`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from itertools import count
from operator import is_
from typing import Any

from msgspec.structs import replace

from celeriac._core.model.workflows.canvas import (
    Chain,
    Chord,
    Expression,
    Group,
    Leaf,
    is_empty,
    merge_expression_options,
    parts_of,
    tasks_of,
    with_tasks,
)
from celeriac._core.rules.workflow.build import chain_of, flat_members, split_chord

TaskChanges = dict[int, tuple[Leaf, Leaf]]
"""The old and the new form of tasks, by their position in a workflow."""


def count_tasks(expression: Expression) -> int:
    """Return the length of `tasks_of`, which is quicker for a single task and for a flat chain or group."""
    if isinstance(expression, Leaf):
        return 1
    parts = parts_of(expression)
    return len(parts) if {*map(type, parts)} == {Leaf} else len(tasks_of(expression))


def moved_positions(old: Expression, new: Expression) -> dict[int, int]:
    """Return the new position of each task that is still in a rearranged workflow, by its old position."""
    old_positions: defaultdict[int, deque[int]] = defaultdict(deque)
    for position, task in enumerate(tasks_of(old)):
        old_positions[id(task)].append(position)  # one object may be at several positions, which are matched in order
    moves: dict[int, int] = {}
    for position, task in enumerate(tasks_of(new)):
        if candidates := old_positions[id(task)]:
            moves[candidates.popleft()] = position
    return moves


def with_options_on_tasks(expression: Expression) -> Expression:
    """Return an equivalent expression in which chains, groups and chords have passed their options to their tasks."""
    if isinstance(expression, Leaf) or is_empty(expression):
        return expression
    if isinstance(expression, Chain):
        return Chain(tuple(map(with_options_on_tasks, chain_of((expression,)).steps)))
    if isinstance(expression, Chord):
        header, body = map(with_options_on_tasks, split_chord(expression))
        return replace(expression, header=header, body=body, options={})
    # The `task_id` of a group is the id of the group itself, so it stays here. `flat_members` passes the options for
    # the members on to them.
    own_options = {name: value for name, value in expression.options.items() if name == "task_id"}
    return Group(tuple(map(with_options_on_tasks, flat_members(expression))), own_options, expression.immutable)


def has_workflow_options(expression: Expression) -> bool:
    """Return whether the expression is or contains a chain, group or chord with options."""
    return not isinstance(expression, Leaf) and (
        bool(expression.options) or any(map(has_workflow_options, parts_of(expression)))
    )


def with_changed_tasks(workflow: Expression, changes: TaskChanges) -> Expression:
    """Return the workflow with each change applied to the task at its position."""
    positions = count()

    def apply_change(task: Leaf) -> Leaf:
        change = changes.get(next(positions))
        return task if change is None else _changed_task(task, *change)

    return with_tasks(workflow, apply_change)


def with_changed_callback(workflow: Expression, option: str, old: Expression, new: Expression) -> Expression:
    """Return the workflow with `new` in place of `old` in the option ``link`` or ``link_error`` of its tasks."""
    field = "links" if option == "link" else "errlinks"

    def apply_change(task: Leaf) -> Leaf:
        callbacks = tuple(new if callback == old else callback for callback in getattr(task, field))
        return replace(task, **{field: callbacks})

    return with_tasks(workflow, apply_change)


def _changed_task(task: Leaf, old: Leaf, new: Leaf) -> Leaf:
    """Merge the change from `old` to `new` into `task`. Where both sides have changed a field, the signature wins.

    Arguments and the values of options are compared by identity. They are the user's objects, for which ``==`` may
    raise, or may hide a change such as that from 1 to True. A value that nobody has assigned is the same object in
    `old` and `new`. Keyword arguments and options are merged name by name; `_changed_options` has the exceptions.

    Args:
        task: The workflow's copy of the task, with the changes that the workflow has made.
        old: The signature's task when the workflow last took it over. It is the base of the merge.
        new: The signature's task now.
    """
    if task is old:  # the workflow has changed nothing
        return new
    has_same_args = len(old.args) == len(new.args) and all(map(is_, old.args, new.args))
    return Leaf(
        task=task.task if old.task == new.task else new.task,
        args=task.args if has_same_args else new.args,
        kwargs={**_without_removed(task.kwargs, old.kwargs, new.kwargs), **_assigned(old.kwargs, new.kwargs)},
        options=_changed_options(task.options, old.options, new.options),
        immutable=task.immutable if old.immutable == new.immutable else new.immutable,
        links=_changed_callbacks(task.links, old.links, new.links),
        errlinks=_changed_callbacks(task.errlinks, old.errlinks, new.errlinks),
    )


def _changed_options(options: Mapping[str, Any], old: Mapping[str, Any], new: Mapping[str, Any]) -> Mapping[str, Any]:
    """Merge the change from `old` to `new` into the workflow's `options`. The workflow keeps its own id and stamps."""
    assigned = _assigned(old, new)
    if options.get("task_id") != old.get("task_id"):  # the workflow was frozen, and its result has this id
        assigned.pop("task_id", None)
    if assigned.get("stamped_headers") and options.get("stamped_headers"):
        assigned["stamped_headers"] = list(dict.fromkeys((*options["stamped_headers"], *assigned["stamped_headers"])))
    return merge_expression_options(_without_removed(options, old, new), assigned)


def _assigned(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    """Return the items that `new` has added to `old`, or has given another object."""
    return {name: value for name, value in new.items() if name not in old or old[name] is not value}


def _without_removed(values: Mapping[str, Any], old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    """Return `values` without the names that `old` has and `new` lacks."""
    return {name: value for name, value in values.items() if name in new or name not in old}


def _changed_callbacks(
    callbacks: tuple[Expression, ...], old: tuple[Expression, ...], new: tuple[Expression, ...]
) -> tuple[Expression, ...]:
    """Merge the change from `old` to `new` into the `callbacks` of the workflow's copy of a task.

    A workflow adds its own callbacks after those of the signature. So the first ``len(old)`` of `callbacks` are its
    copies of `old`, which it may have stamped, and the rest are its own. The result has the signature's callbacks, and
    then the workflow's own, without those that the signature now has too.
    """
    # If the signature has only appended callbacks, the earlier ones stay as the workflow has them, with its stamps.
    if new[: len(old)] == old:
        new = (*callbacks[: len(old)], *new[len(old) :])
    return (*new, *(callback for callback in callbacks[len(old) :] if callback not in new))
