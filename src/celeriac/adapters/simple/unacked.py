"""The messages that a `SimpleBroker` has claimed. No I/O."""

from __future__ import annotations

import heapq
import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from celeriac._core.model.message import Receipt
from celeriac._core.wire.envelope import Envelope
from celeriac.adapters.simple.queues import Received


@dataclass
class UnackedMessage:
    """A message that this process holds."""

    source: str
    """The queue of the system, which differs from that of the message with ``priority_queues``."""
    received: Received
    envelope: Envelope
    """With counters that include this delivery and the lost ones before it."""
    receipt: Receipt
    claimed_at: float
    lease_until: float
    """Both times are monotonic."""
    lost_runs: int = 0
    due_at: float = 0.0
    """The earliest time of delivery, in POSIX seconds."""


class Undelivered:
    """Claimed messages that are not due, or could not be checked for revocation yet. Not thread-safe.

    Finding the due ones does not depend on the number of the others. The keys of receipts ascend with arrival.
    """

    def __init__(self) -> None:
        self._all: dict[int | str, UnackedMessage] = {}
        self._due: dict[str, dict[int | str, UnackedMessage]] = defaultdict(dict)
        """By queue."""
        self._timers: list[tuple[float, int | str]] = []
        """A heap of the other messages' due times and keys. It may still have those of removed ones."""

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[UnackedMessage]:
        return iter(self._all.values())

    def add(self, unacked: UnackedMessage, is_due: bool = False) -> None:
        """Keep a message. Unless it `is_due`, it waits for its time."""
        key = unacked.receipt.key
        self._all[key] = unacked
        if is_due:
            self._due[unacked.envelope.message.queue][key] = unacked
            return
        if len(self._timers) > 2 * len(self._all):
            self._timers = sorted(timer for timer in self._timers if timer[1] in self._all)
        heapq.heappush(self._timers, (unacked.due_at, key))

    def remove(self, unacked: UnackedMessage) -> bool:
        """Forget a message, and return whether it was here."""
        if self._all.pop(unacked.receipt.key, None) is None:
            return False
        self._due[unacked.envelope.message.queue].pop(unacked.receipt.key, None)
        return True

    def due(self, queues: Iterable[str], limit: int, now: float) -> list[UnackedMessage]:
        """Return up to `limit` of the messages of these queues that are due at `now`, in POSIX seconds."""
        if not self._all:
            return []
        while self._timers and self._timers[0][0] <= now:
            _, key = heapq.heappop(self._timers)
            if key in self._all:
                self.add(self._all[key], is_due=True)
        by_queue = [self._due[queue].values() for queue in queues if self._due[queue]]
        messages = (
            by_queue[0] if len(by_queue) == 1 else heapq.merge(*by_queue, key=lambda unacked: unacked.receipt.key)
        )
        return list(itertools.islice(messages, max(0, limit)))
