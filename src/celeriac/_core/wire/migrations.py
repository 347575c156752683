"""Reads the records that earlier formats have stored in another shape. Tables have migrations of their own, in their adapters.

A record is converted when it is read, and is stored in the present shape only when it is written anyway. The functions
here take and return the plain lists and dictionaries that MessagePack decodes, so they do not change with the classes.

| Format | What differs from the next one |
|---|---|
| 1 | A durable task undid its work under ``except durable.Cancelled``, so its journal has no notes of blocks. A recorded step has two more items, and the record of a canvas one. |
| 2 | A journal has no `Journal.format`. |
| 8 | The lease of a permit holder has `wait_s`, which is ignored. It names no task, and expires unless a node renews it. |

`tests/integration/upgrades` has a store of each format. Only a change that moves or removes a field needs a function
here. A field that is appended with a default needs none.
"""

from __future__ import annotations

from typing import Any

import msgspec

_FORMAT_1_STEP_ITEMS = 16
_FORMAT_1_CANVAS_ITEMS = 15
_REWIND_KEY = "\trewind"


def upgrade_journal(data: bytes) -> dict[str, Any]:
    """Return the fields of a journal that has no format number. Raises MsgspecError."""
    journal = msgspec.msgpack.decode(data, type=dict[str, Any])
    steps = msgspec.convert(journal.get("steps", {}), dict[str, list[Any]])
    open_steps = msgspec.convert(journal.get("open_steps", {}), dict[str, dict[str, Any]])

    # Only the steps tell format 1 from format 2. Those in pages are found when the pages are read.
    errors = [progress["raised"] for progress in open_steps.values() if "raised" in progress]
    if any(map(_is_step_of_format_1, [*steps.values(), *errors])):
        journal["predates_blocks"] = True

    journal["steps"] = {key: _upgrade_step(step) for key, step in steps.items()}
    journal["open_steps"] = {key: _upgrade_open_step(progress) for key, progress in open_steps.items()}

    # Format 1 set the steps of error handlers aside when it began the clean-up of a failed task. A cancelled entry is
    # what shows a clean-up that has begun.
    if "rewind" in journal:
        journal["steps"][_REWIND_KEY] = ["note", 0.0, 0.0, "cancelled"]

    # A cancellation calls the undos that the notes name, without a replay. This task's code may have been ported to
    # blocks since it last ran, so a cancellation has to replay it once.
    has_begun = "current_message" in journal
    if has_begun and not journal.keys() & {"has_blocks", "body_end", "last_replay", "result"}:
        journal["last_replay"] = "due"
    return journal


def upgrade_page(data: bytes) -> dict[str, list[Any]]:
    """Return the steps of a journal's page of format 1. Raises MsgspecError."""
    steps = msgspec.msgpack.decode(data, type=dict[str, list[Any]])
    return {key: _upgrade_step(step) for key, step in steps.items()}


def upgrade_canvas_record(data: bytes) -> list[Any]:
    """Return the items of a `WorkflowRecord` of format 1. Raises MsgspecError."""
    items = msgspec.msgpack.decode(data, type=list[Any])
    if len(items) != _FORMAT_1_CANVAS_ITEMS:
        return items

    started_at, updated_at, first_name, last_id, end_id, *others = items
    first_task = [True, 0, started_at, end_id, first_name, first_name]
    is_end_name_as_sent, added_count, is_canvas = True, 0, True
    return [started_at, updated_at, last_id, end_id, *others, first_task, is_end_name_as_sent, added_count, is_canvas]


def _is_step_of_format_1(step: object) -> bool:
    """Return whether item 10 is the flag `is_in_handler`. In later formats it is the checksum, which is a number."""
    return isinstance(step, list) and len(step) == _FORMAT_1_STEP_ITEMS and isinstance(step[10], bool)


def _upgrade_step(step: list[Any]) -> list[Any]:
    if not _is_step_of_format_1(step):
        return step

    # The items 9 and 12 were `is_cleanup` and `has_run`. The kind "done" was the answer of `durable.done` or `changed`.
    kind = "note" if step[0] == "done" else step[0]
    return [kind, *step[1:9], *step[10:12], *step[13:]]


def _upgrade_open_step(progress: dict[str, Any]) -> dict[str, Any]:
    if "raised" in progress:
        progress["raised"] = _upgrade_step(progress["raised"])
    if "is_cleanup" in progress:
        progress["is_in_handler"] = progress.pop("is_cleanup")
    return progress
