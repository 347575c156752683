"""The construction of events."""

from __future__ import annotations

import time
from typing import Any

from celeriac import Exchange
from celeriac.events.messages import EXCHANGE as EVENT_EXCHANGE_NAME

__all__ = ["EVENT_EXCHANGE_NAME", "Event", "event_exchange", "get_exchange", "group_from"]

event_exchange = Exchange(EVENT_EXCHANGE_NAME, type="topic")


def get_exchange(conn: Any, name: str = EVENT_EXCHANGE_NAME) -> Exchange:
    """Return the exchange that carries events on a connection's broker."""
    return Exchange(name, type="fanout" if conn.transport.driver_type == "redis" else "topic")


def Event(type: str, _fields: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:  # noqa: A002, N802
    """Return an event of this type. Its timestamp is the current time unless one is given."""
    return {"timestamp": time.time(), **(_fields or {}), **fields, "type": type}


def group_from(type: str) -> str:  # noqa: A002 - Celery's name
    """Return the group of an event type: ``task`` for ``task-sent``."""
    return type.partition("-")[0]
