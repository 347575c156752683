"""The actions to take when all header tasks of a chord have finished.

| Header results | Body | The body's error callbacks and successors |
|---|---|---|
| all SUCCESS | sent with the list of results | sent along with the body |
| any FAILURE or REVOKED | FAILURE with a ChordError that names the first one | called or sent; successors fail too |
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec import Struct

from celeriac._core.model.errors import ChordError, DecodeError
from celeriac._core.model.states import PROPAGATE_STATES
from celeriac._core.model.workflows.canvas import Chain, Chord, Expression, FollowingSteps, Leaf, parts_of
from celeriac._core.rules.workflow.start import NewId, StartAction, freeze, starts


class HeaderEntry(Struct, frozen=True):
    """The outcome of one header task."""

    task_id: str
    """The task's id or, if it never ran, the id of the task whose failure prevented that."""
    state: str
    value: Any
    """The result, or the exception."""


def results_of(entries: Sequence[HeaderEntry], saved: Any = None) -> list[Any]:
    """Return the header's results in order, with nested groups as nested lists.

    Args:
        entries: The outcomes of all header tasks.
        saved: The tuple form of the header's result if it has nested groups, else None.

    Raises:
        ChordError: A header task failed or was revoked.
        DecodeError: `saved` is malformed or does not match the entries.
    """
    for entry in entries:
        if entry.state in PROPAGATE_STATES:
            raise ChordError(f"Dependency {entry.task_id} raised {entry.value!r}")

    if saved is None:
        return [entry.value for entry in entries]

    values = {entry.task_id: entry.value for entry in entries}
    try:
        found = _nested(saved, values)
    except (TypeError, ValueError, IndexError, RecursionError) as exc:
        raise DecodeError(f"the record of a chord's header cannot be understood: {exc}") from None
    except KeyError as exc:
        raise DecodeError(f"the record of a chord's header names a task that has not ended: {exc}") from None
    if not isinstance(found, list):
        raise DecodeError("the record of a chord's header is that of a single task")
    return found


def _nested(saved_expression: Any, values: Mapping[str, Any]) -> Any:
    (task_id, _parent), members = saved_expression
    return values[task_id] if members is None else [_nested(member, values) for member in members]


def body_starts(
    body: Expression,
    results: object,
    new_id: NewId,
    reply_to: str,
    rest: FollowingSteps | None,
) -> tuple[StartAction, ...]:
    """Return the actions that start a chord's body, followed by `rest`."""
    return tuple(starts(freeze(body, new_id, None, reply_to), (results,), rest=rest))


def first_tasks(body: Expression) -> Iterator[Leaf]:
    """Yield the tasks that fail when a body cannot start: the first of a chain, or all of a group.

    As after any other failure, later tasks are marked as failed but their error callbacks are not called.
    """
    if isinstance(body, Leaf):
        yield body
    elif isinstance(body, Chord):  # its error callbacks are those of its own body
        yield from first_tasks(body.body)
    else:
        for part in parts_of(body)[: 1 if isinstance(body, Chain) else None]:
            yield from first_tasks(part)


def body_as_chain(body: Mapping[str, Any]) -> list[Any]:
    """Return the signature of a chord's body and the steps after it as the rest of a chain, in reverse order."""
    options = dict(body.get("options") or {})
    later_steps = options.pop("chain", None) or ()
    return [*later_steps, {**body, "options": options}]
