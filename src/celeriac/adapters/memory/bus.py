"""In-process publish/subscribe, with a bounded buffer per subscriber."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Sequence

# A subscriber that does not read loses the oldest messages beyond this many, instead of filling memory.
_BUFFER_MAX = 10_000


class MemorySubscription:
    """A subscription to a set of topics."""

    def __init__(self, topics: MemoryTopics, names: Sequence[str], arrived: threading.Condition) -> None:
        self._topics = topics
        self._arrived = arrived
        self._names = frozenset(names)
        self._prefixes = tuple(name[:-1] for name in self._names if name.endswith("*"))
        self.buffer: deque[tuple[str, bytes]] = deque(maxlen=_BUFFER_MAX)
        self._closed = False

    def matches(self, topic: str) -> bool:
        """Return whether this subscription covers `topic`."""
        return topic in self._names or topic.startswith(self._prefixes)

    def receive(self, wait_s: float) -> Sequence[tuple[str, bytes]]:
        """Return new (topic, data) pairs in publishing order, or nothing after about `wait_s` or when closed."""
        deadline = time.monotonic() + wait_s
        with self._arrived:
            while not self.buffer and not self._closed:
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    return ()
                self._arrived.wait(left_s)
            got = tuple(self.buffer)
            self.buffer.clear()
            return got

    def close(self) -> None:
        """Unsubscribe. Idempotent."""
        with self._arrived:
            self._closed = True
            self.buffer.clear()
            self._topics.leave(self)
            self._arrived.notify_all()


class MemoryTopics:
    """All subscriptions of a store."""

    def __init__(self, lock: threading.RLock) -> None:
        self._arrived = threading.Condition(lock)
        self._subscriptions: set[MemorySubscription] = set()

    def publish(self, topic: str, data: bytes) -> int:
        """Deliver `data` to the current subscribers of `topic` and return their number."""
        with self._arrived:
            listening = [subscription for subscription in self._subscriptions if subscription.matches(topic)]
            for subscription in listening:
                subscription.buffer.append((topic, data))
            self._arrived.notify_all()
            return len(listening)

    def subscribe(self, names: Sequence[str]) -> MemorySubscription:
        """Return a subscription to the messages published from now on."""
        with self._arrived:
            subscription = MemorySubscription(self, names, self._arrived)
            self._subscriptions.add(subscription)
            return subscription

    def leave(self, subscription: MemorySubscription) -> None:
        """Remove a subscription."""
        self._subscriptions.discard(subscription)
