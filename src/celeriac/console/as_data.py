"""The JSON form of values that several endpoints return."""

from __future__ import annotations

from typing import Any

from celeriac._core.model.progress import Progress
from celeriac.operations import DeadTask, TaskMessage

LISTED_CHARS_MAX = 300
"""The longest text of arguments or of a result in a list."""


def message_to_dict(message: TaskMessage) -> dict[str, Any]:
    """Return a message as a row of a list."""
    return {
        "id": message.id,
        "name": message.name,
        "queue": message.queue,
        "args": message.args[:LISTED_CHARS_MAX],
        "kwargs": message.kwargs[:LISTED_CHARS_MAX],
        "retries": message.retries,
        "parent_id": message.parent_id,
    }


def letter_to_dict(letter: DeadTask) -> dict[str, Any]:
    """Return a failure, a dead letter or a parked message as a row of a list."""
    same = ("reason", "buried_at", "parked", "failed", "worker")
    return message_to_dict(letter.message) | {name: getattr(letter, name) for name in same}


def progress_to_dict(progress: Progress | None) -> dict[str, Any] | None:
    """Return progress with its percentage."""
    return None if progress is None else progress.as_meta()
