"""The progress of a task, as `Task.progress` stores it and the status views read it."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from msgspec import Struct


class Progress(Struct, frozen=True):
    """How much of its work a task has done, in units of its own choice."""

    done: float
    total: float | None = None
    """None if the amount of work is not known."""
    message: str = ""

    @property
    def percent(self) -> float | None:
        """The finished share from 0 to 100, or None if `total` is not known. No work at all counts as finished."""
        if self.total is None:
            return None
        return 100.0 if self.done >= self.total else round(self.done / self.total * 100, 2)

    def as_meta(self) -> dict[str, Any]:
        """Return the data that is stored with the state."""
        return {"done": self.done, "total": self.total, "percent": self.percent, "message": self.message}


def is_amount(value: object) -> bool:
    """Return whether a value is a finite number that is not negative."""
    return isinstance(value, (int, float)) and 0 <= value < sys.float_info.max


def progress_of(meta: object) -> Progress | None:
    """Return the progress in the data of an unfinished state, if it has any.

    This also reads ``current`` and ``description``, the keys that programs for Celery usually pass to `update_state`.
    """
    if not isinstance(meta, Mapping):
        return None
    done: Any = meta.get("done", meta.get("current"))
    if not is_amount(done):
        return None
    total = meta.get("total")
    message = meta.get("message", meta.get("description"))
    return Progress(done, total if is_amount(total) else None, message if isinstance(message, str) else "")
