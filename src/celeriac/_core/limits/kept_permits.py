"""The permits that a durable task has under its concurrency limits, during its runs and between them.

A permit usually belongs to a node, and ends with the run. A durable task, however, also ends a run where its code does
not wait, for example because its worker is stopping or is killed, or because a step waits for its rate or its retry. If
another call took the permit then, it would run between two steps that rely on the limit as a lock.

The task therefore becomes a permit holder. It appears in `BucketRecord.running` as a node does, and has a lease of its
own, whose value is a `KeptPermits`. Any message of the task may then run without a new permit, because the journal lets
only one of them call the body. `_core/engine/kept_permits.py` decides when permits are kept and freed.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec
from msgspec import Struct

from celeriac._core.limits.keys import digest_of
from celeriac._core.model.marks.durable import COPY_PROPERTY, PAUSE_PROPERTY, SENT_PROPERTY, STEP_RETRY
from celeriac._core.model.message import Message

KEPT_S = 3600.0
"""How long a holder's lease lasts after its message is due.

It has to outlast a deploy and a backlog, and is also how long a lost message blocks a key.
"""
HOLDER_START = "task:"
"""Tells the name of a holder from that of a node."""
HOLDER_URGENCY = 1000
"""The urgency of a holder that waits for its task's rates. It is above any priority, because others wait for its permits."""


class KeptPermits(Struct, frozen=True, omit_defaults=True):
    """The permits of one holder, and what nodes need to know about its message."""

    buckets: tuple[str, ...]
    """The ids of the buckets, in each of which it has one permit."""
    lane: str = ""
    """The lane of its message, if calls that wait for a permit may be in front of it there."""
    due_at: float = 0.0
    """The POSIX time from which the message is expected to wait in that lane. A node that has it postpones this."""
    interrupted: str | None = None
    """The `stamp_of` the message whose run was interrupted, or None if the task has paused."""
    wait_s: float = 0.0
    """The delay of its message. Renewals add it too, because the timer of an earlier wait may cause one meanwhile."""

    @property
    def lease_s(self) -> float:
        """How long the permits last without a renewal."""
        return KEPT_S + self.wait_s


def lanes_of_holders(leases: Iterable[KeptPermits], now: float) -> frozenset[str]:
    """Return the lanes in which the messages of these holders wait now, among calls that wait for a permit."""
    return frozenset(permits.lane for permits in leases if permits.lane and permits.due_at <= now)


def holder_of(message: Message) -> str:
    """Return the name under which the task of a message keeps permits: ``task:be498459afe6738542636b403808705b``."""
    return HOLDER_START + digest_of([message.task, message.id])


def stamp_of(message: Message) -> str:
    """Return what tells a message from the others of its durable task."""
    properties = _properties_of(message)
    return str(properties.get(COPY_PROPERTY) or properties.get(SENT_PROPERTY, ""))


def follows_step_retry(message: Message) -> bool:
    """Return whether a message continues a task that has kept its permits for the retry of a step."""
    return _properties_of(message).get(PAUSE_PROPERTY) == STEP_RETRY


def _properties_of(message: Message) -> dict[str, object]:
    with suppress(msgspec.MsgspecError, ValueError, RecursionError):  # the child reports malformed properties
        return msgspec.json.decode(message.properties, type=dict[str, object])
    return {}
