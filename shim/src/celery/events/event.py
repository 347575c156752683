"""The construction of events."""

from __future__ import annotations

import time
from typing import Any

__all__ = ["Event", "group_from"]


def Event(type: str, _fields: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:  # noqa: A002, N802
    """Return an event of this type. Its timestamp is the current time unless one is given."""
    return {"timestamp": time.time(), **(_fields or {}), **fields, "type": type}


def group_from(type: str) -> str:  # noqa: A002 - Celery's name
    """Return the group of an event type: ``task`` for ``task-sent``."""
    return type.partition("-")[0]
