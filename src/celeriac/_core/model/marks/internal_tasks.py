"""The built-in tasks that work for another task, and the header by which they are scheduled like it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from celeriac._core.model.marks.bundles import NOTE_TASK
from celeriac._core.model.marks.durable import NOTIFY_TASK
from celeriac._core.model.message import LANE_CHARS_MAX, Message, Priority
from celeriac._core.model.workflows.chords import UNLOCK_TASK

BUILT_IN_PREFIXES = ("celery.", "celeriac.")
"""What the names of all built-in tasks begin with. Any other task is the user's."""
ACCUMULATE_TASK = "celery.accumulate"
CLEANUP_TASK = "celery.backend_cleanup"
UNLISTED_TASKS = frozenset({NOTIFY_TASK, UNLOCK_TASK, ACCUMULATE_TASK, NOTE_TASK})
"""The tasks that only pass results on. The user has not called them, so lists and graphs leave them out."""
MAP_TASKS = frozenset({"celery.map", "celery.starmap"})
"""The tasks that call another task for each of their items. A chunk is a starmap."""
INTERNAL_TASKS = UNLISTED_TASKS | MAP_TASKS
"""The tasks on which `SERVED_HEADER` has an effect."""
SERVED_HEADER = "celeriac_serves"
"""Holds a `ServedTask`. Call options could not: a Celery worker that sends the message knows no names of priorities."""


class ServedTask(Struct, frozen=True, omit_defaults=True):
    """The task that an internal message works for."""

    name: str
    """The message runs in the pool that this task has in the receiving worker."""
    priority: Priority = None
    fair_lane: Annotated[str, Meta(pattern=r"\A(fair:[!-~]+)?\Z", max_length=LANE_CHARS_MAX)] = ""
    """Other lanes are not shared. The message must not wait for a limit, or behind the later calls of an ordered key."""

    def as_headers(self) -> dict[str, Any]:
        """Return the value for the option `headers`."""
        return {SERVED_HEADER: msgspec.to_builtins(self)}


def served_in(headers: Mapping[str, Any]) -> ServedTask | None:
    """Return the `SERVED_HEADER`, or None if it is missing or malformed."""
    try:
        return msgspec.convert(headers.get(SERVED_HEADER), ServedTask)
    except msgspec.ValidationError:
        return None


def served_by(message: Message) -> ServedTask | None:
    """Like `served_in`, for an encoded message."""
    try:
        return served_in(msgspec.json.decode(message.headers, type=dict[str, Any]))
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
