"""The order of delivery in the built-in stores: ten levels of priority, and queues that take turns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from celeriac.model.errors import BrokerRejected
from celeriac.model.message import Message, Priority

LEVELS = 10
NORMAL = 5
_NAMED = {"low": 2, "normal": NORMAL, "high": 8}
_ALLOWED = "an integer from 0 to 9, or 'low', 'normal' or 'high'"


def priority_level(priority: Priority) -> int:
    """Return the level of a priority, from 0 to 9, with 9 delivered first. Raises BrokerRejected if it is invalid."""
    if priority is None:
        return NORMAL
    if isinstance(priority, str):
        level = _NAMED.get(priority)
        if level is None:
            raise BrokerRejected(f"priority={priority!r} is unknown; use {_ALLOWED}")
        return level
    if type(priority) is not int or not 0 <= priority < LEVELS:
        raise BrokerRejected(f"priority={priority!r} is out of range; use {_ALLOWED}")
    return priority


def ordered_priority(options: Mapping[str, Any]) -> Priority:
    """Return the priority at which a consumer with these options serves ordered lanes.

    It is not stored with their messages, because senders with different settings would then split a lane.
    """
    priority: Priority = options.get("task_default_priority")
    return min(int(priority), LEVELS - 1) if isinstance(priority, int) else priority


def validate_message(message: Message) -> int:
    """Validate a message's queue and priority and return its level. Raises BrokerRejected, naming the field."""
    if not message.queue:
        raise BrokerRejected(f"message {message.id!r}: queue is empty; name the queue to publish to")
    return priority_level(message.priority)


def rotated(queues: Sequence[str], turn: int) -> tuple[str, ...]:
    """Return `queues` with another one first at each turn, so that a busy queue never starves the others."""
    first = turn % len(queues) if queues else 0
    return (*queues[first:], *queues[:first])
