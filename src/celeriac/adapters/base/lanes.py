"""What the brokers that keep lanes share."""

from __future__ import annotations

import re
from collections.abc import Iterable

from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.message import LANE_CHARS_MAX, Message

HEADS_COMPARED = 32
"""How many more ordered lanes than it can take a claim compares by age, in a store that has no index of their ages."""

is_lane_name = re.compile(f"[!-~]{{1,{LANE_CHARS_MAX}}}").fullmatch


def check_lane_names(names: Iterable[str]) -> None:
    """Raise `BrokerRejected` unless lanes can have these names."""
    for name in names:
        if not is_lane_name(name):
            raise BrokerRejected(
                f"lane is {name[:200]!r}; it must have 1 to {LANE_CHARS_MAX} printable ASCII characters and no space"
            )


def is_retry_in_lane(settled: Message, follow_up: Message) -> bool:
    """Return whether a follow-up inherits the place of an acknowledged message in its ordered lane."""
    is_same = (settled.id, settled.queue, settled.lane) == (follow_up.id, follow_up.queue, follow_up.lane)
    return is_same and settled.ordered and follow_up.ordered and bool(settled.lane)
