"""Broadcast through a key-value store, for brokers that have none of their own.

Messages are appended to a numbered log, whose counter subscribers poll. Remote control has a log of its own, so that
workers need not read events. A subscriber that falls far behind misses messages.

The counter of a log, at its head, is the highest number that a publisher has taken. The message with the number n is
stored under the key n modulo `_SLOTS`, its *log slot*.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from celeriac._core.model.ports import Bus
from celeriac.adapters.base.state import StateStore

_SLOTS = 8192
"""The number of keys per log. They are reused, which bounds the space on stores without expiry."""
_MESSAGE_S = 300.0
_GAP_S = 2.0
"""How long a subscriber waits for a message whose publisher has taken a number, but may have died since."""
_BATCH = 256

_decode = msgspec.msgpack.Decoder(tuple[int, str, bytes]).decode


def _logs_of(topic: str) -> tuple[str, ...]:
    """Return the logs that can hold a topic, or a pattern that ends with ``*``.

    A topic starts with the name of its exchange, up to a slash. The exchanges of remote control end with ``.pidbox``.
    """
    exchange, slash, _ = topic.partition("/")
    if not slash and topic.endswith("*"):
        return "control", "events"
    return ("control",) if exchange.endswith(".pidbox") else ("events",)


class KvBus(Bus):
    """A `Bus` on the state store.

    Args:
        poll_s: Seconds between the polls of a waiting subscriber.
    """

    def __init__(self, store: StateStore, poll_s: float) -> None:
        self._store = store
        self._poll_s = poll_s

    def publish_topic(self, topic: str, data: bytes) -> None:
        """Send `data` to the subscribers of `topic`, who cannot be counted."""
        store = self._store
        log = _logs_of(topic)[0]
        with store.session() as kv:
            number = kv.incr(store.key("bus", log), 1, None)
            kv.set(store.key(log, str(number % _SLOTS)), msgspec.msgpack.encode((number, topic, data)), _MESSAGE_S)

    def subscribe(self, topics: Sequence[str]) -> KvSubscription:
        """Start collecting the messages of `topics`."""
        return KvSubscription(self._store, topics, self._poll_s)


class _Gap(NamedTuple):
    """The wait for the messages that are missing from a log.

    A publisher takes a number and then writes its slot, so a missing message may be about to appear, or its publisher
    may have died. All numbers up to `head` were taken before the wait began, so they share one deadline. After it, each
    of them that is still missing is skipped at once. A missing message beyond `head` begins a new wait.
    """

    head: int
    """The head of the log, which is the highest number taken, when the first of them was found missing."""
    wait_until: float
    """The monotonic time until which to wait for them."""


class KvSubscription:
    """A position in each log that the topics can appear in."""

    def __init__(self, store: StateStore, topics: Sequence[str], poll_s: float) -> None:
        self._store = store
        self._poll_s = poll_s
        self._exact = frozenset(topics)
        self._prefixes = tuple(topic[:-1] for topic in topics if topic.endswith("*"))
        self._logs = sorted({log for topic in topics for log in _logs_of(topic)})
        self._closed = threading.Event()
        self._read = self._heads()
        """By log, the number of the last message that was read or skipped."""
        self._gaps: dict[str, _Gap] = {}
        """By log, the latest wait for missing messages."""

    def receive(self, wait_s: float) -> Sequence[tuple[str, bytes]]:
        """Wait up to `wait_s` seconds for messages, and return them as (topic, data)."""
        deadline = time.monotonic() + wait_s
        while not self._closed.is_set():
            got = [message for log, head in self._heads().items() for message in self._fetch(log, head)]
            left_s = deadline - time.monotonic()
            if got or left_s <= 0:
                return got
            self._closed.wait(min(left_s, self._poll_s))
        return ()

    def close(self) -> None:
        """Unsubscribe. Idempotent."""
        self._closed.set()

    def _heads(self) -> dict[str, int]:
        with self._store.session() as kv:
            heads = kv.get_many([self._store.key("bus", log) for log in self._logs])
        return {log: int(head or 0) for log, head in zip(self._logs, heads, strict=True)}

    def _fetch(self, log: str, head: int) -> list[tuple[str, bytes]]:
        """Read the next batch of a log, up to the number `head`, and return the messages of the subscribed topics."""
        last_read = self._read[log]
        if head < last_read:
            # The counter went back, so the store was emptied and the log starts again.
            last_read = 0
            self._gaps.pop(log, None)
        if head - last_read > _SLOTS:
            # This subscriber is so far behind that the slots of its next messages were reused, so it skips those.
            last_read = head - _SLOTS
        self._read[log] = last_read

        first = last_read + 1
        numbers = range(first, min(head + 1, first + _BATCH))
        if not numbers:
            return []

        with self._store.session() as kv:
            values = kv.get_many([self._store.key(log, str(number % _SLOTS)) for number in numbers])

        got: list[tuple[str, bytes]] = []
        for number, value in zip(numbers, values, strict=True):
            stored_number, topic, data = (0, "", b"") if value is None else _decode(value)
            if stored_number != number:
                # The slot is empty, or has a message with another number. The publisher may have taken its number and
                # not written the slot yet, so reading stops here until the wait is over, and then skips the number.
                if log not in self._gaps or number > self._gaps[log].head:
                    self._gaps[log] = _Gap(head, time.monotonic() + _GAP_S)
                if time.monotonic() < self._gaps[log].wait_until:
                    break
            elif topic in self._exact or topic.startswith(self._prefixes):
                got.append((topic, data))
            self._read[log] = number
        return got
