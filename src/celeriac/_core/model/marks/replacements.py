"""Which replaced tasks are watched (docs/design/features.md).

`celeriac._features.equal_calls.replacements` explains how the end of their replacement is found.
"""

from __future__ import annotations

from celeriac._core.model.calls.call import RequestFields
from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.marks.ticks import mark_of
from celeriac._core.model.message import Message

WATCHED_PROPERTY = "celeriac_watched"
"""Marks a message that has `CancelScope.watched`. A node reads no scope, but must leave such a message to a child."""
_WATCHED_BYTES = f'"{WATCHED_PROPERTY}":'.encode("ascii")


def is_watched(message: Message) -> bool:
    """Return whether a message is part of a watched replacement."""
    return _WATCHED_BYTES in message.properties


def holds_back_others(policy: TaskPolicy, fields: RequestFields) -> bool:
    """Return whether equal calls, or the later runs of a schedule, depend on when this call ends."""
    if policy.compares_calls:
        return True
    mark = mark_of(fields)
    return mark is not None and bool(mark.overlap_key)
