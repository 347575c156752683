"""The name and the arguments of a canvas, which are the same from its start to its end.

A canvas that began with one call has those of that call. That is the first step of a chain, or a task that has replaced
itself. Any other canvas has no arguments, because its members may work for different customers. It is named by its shape.

| The canvas | Its name |
|---|---|
| It began with one call. | ``shop.reserve`` |
| It began with a group. | ``237 × shop.measure → shop.invoice``, or ``30 × shop.mail`` if it ends with that task too |
| Its members differ, or were not counted. | ``group of shop.measure → shop.invoice`` |
| Its start is not known. | ``… → shop.ship``, or ``group of shop.mail`` if it ends in a group |
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from celeriac._core.model.marks.internal_tasks import UNLISTED_TASKS
from celeriac._core.model.message import Message
from celeriac._core.monitoring.history.workflows import WorkflowPosition, WorkflowRecord
from celeriac._core.monitoring.shown_calls import ShownCall
from celeriac.operations.messages import head_of


class CanvasIdentity(Struct, frozen=True):
    """What a canvas is shown as, and what selects it for a cancellation."""

    name: str
    tasks: Sequence[str]
    """The tasks in that name."""
    first_call: Message | ShownCall | None = None
    """None if it began with a group, or if its start is not known."""


def identity_of_record(record: WorkflowRecord) -> CanvasIdentity:
    """Return the identity of a canvas from the history's record of it."""
    first = record.first
    if first is None:
        return _with_unknown_start(record.end_name, ends_in_group=record.end_id in record.group_ids)

    if record.has_first_call:
        return CanvasIdentity(first.name, (first.name, first.task), ShownCall(first.task, first.args, first.kwargs))

    tasks = _listed(first.name, record.end_name)
    members = "group of" if first.member_count is None else f"{first.member_count:,} ×"
    return CanvasIdentity(f"{members} {' → '.join(tasks)}" if tasks else "group", tasks)


def identity_of_step(message: Message, position: WorkflowPosition, record: WorkflowRecord | None) -> CanvasIdentity:
    """Return the identity of a canvas from the message of one of its steps, and from its record if it has one."""
    if record is not None and record.first is not None:
        return identity_of_record(record)

    if position.start == "call":
        name = head_of(message).shadow or message.task
        return CanvasIdentity(name, (name, message.task), message)
    return _with_unknown_start(position.end_name, ends_in_group=position.end_id in position.group_ids)


def identity_of_end(name: str, record: WorkflowRecord | None, *, is_group: bool) -> CanvasIdentity:
    """Return the identity of a canvas from the name of its last task, and from its record if it has one."""
    if record is not None and record.first is not None:
        return identity_of_record(record)
    return _with_unknown_start(name, ends_in_group=is_group)


def _with_unknown_start(end_name: str, *, ends_in_group: bool) -> CanvasIdentity:
    tasks = _listed(end_name)
    if not tasks:
        name = "…"
    elif ends_in_group:
        name = f"group of {end_name}"
    else:
        name = f"… → {end_name}"
    return CanvasIdentity(name, tasks)


def _listed(*names: str) -> list[str]:
    """Return the distinct names, without those of internal tasks."""
    return [name for name in dict.fromkeys(names) if name and name not in UNLISTED_TASKS]
