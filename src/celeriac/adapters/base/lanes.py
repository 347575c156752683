"""What the brokers that keep lanes share."""

from __future__ import annotations

from celeriac.model.message import Message

HEADS_COMPARED = 32
"""How many more ordered lanes than it can take a claim compares by age, in a store that has no index of their ages."""


def is_retry_in_lane(settled: Message, follow_up: Message) -> bool:
    """Return whether a follow-up inherits the place of an acknowledged message in its ordered lane."""
    is_same = (settled.id, settled.queue, settled.lane) == (follow_up.id, follow_up.queue, follow_up.lane)
    return is_same and settled.ordered and follow_up.ordered and bool(settled.lane)
