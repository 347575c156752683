"""The order of delivery in the built-in stores: ten levels of priority, and the order of queues."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.message import Delivery, Message, Priority
from celeriac._core.model.tolerance import refuse_or_warn
from celeriac.adapters.base.errors import StoreMisconfigured

LEVELS = 10
NORMAL = 5
_NAMED = {"low": 2, "normal": NORMAL, "high": 8}
_STRATEGIES = ("round_robin", "priority", "sorted")
_SIZES_MAX = 32
"""The number of recent sizes of claims whose rounds are remembered."""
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


class QueueOrder:
    """The order in which a consumer tries its queues. `strategy` is the transport option ``queue_order_strategy``.

    Each size of claim has its own rounds, in which a queue gets one turn. A worker's claims vary in patterns: a large search
    that is handed back may follow each small refill. With common rounds, the same queues would get the searches every time.
    Counting messages instead would make a queue sit out one long task for each short one in its last claim.
    """

    def __init__(self, strategy: object = None) -> None:
        if strategy and strategy not in _STRATEGIES:
            text = f"queue_order_strategy={strategy!r} is not supported; use one of {', '.join(_STRATEGIES)}"
            refuse_or_warn(StoreMisconfigured(text), "the queues take turns")
        self._is_sorted = strategy == "sorted"
        self.is_fixed = self._is_sorted or strategy == "priority"
        """Whether a queue is served only while those before it are empty."""
        self._turns = itertools.count(1)
        self._last_turns: defaultdict[str, int] = defaultdict(int)
        """By queue. It is empty unless queues take turns."""
        self._round_of_size: Callable[[int], set[str]] = lru_cache(_SIZES_MAX)(lambda _limit: set())
        self._round: set[str] = set()
        """The queues that have had their turn in the round of the last claim."""

    def arrange(self, queues: Sequence[str], limit: int) -> tuple[str, ...]:
        """Return `queues` for a claim of up to `limit` messages. By default, the one whose turn it is comes first."""
        if len(queues) < 2 or self.is_fixed:
            return tuple(sorted(queues) if self._is_sorted else queues)
        self._round = self._round_of_size(limit)
        longest_waiting = sorted(queues, key=self._last_turns.__getitem__)
        return tuple(sorted(longest_waiting, key=self._round.__contains__))

    def end_turn(self, queue: str) -> None:
        """Put a queue behind all others, unless the order is fixed."""
        if self._last_turns:
            self._last_turns[queue] = next(self._turns)
            if queue in self._round:
                self._round.clear()
            self._round.add(queue)

    def end_turns(self, deliveries: Sequence[Delivery]) -> None:
        """End the turn of each queue that a claim has served."""
        if self._last_turns:
            for queue in {delivery.message.queue: None for delivery in deliveries}:
                self.end_turn(queue)
