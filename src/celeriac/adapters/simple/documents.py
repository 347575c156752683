"""Brokers on stores that have no queues, but can list their entries and change one atomically.

Each message is a file, key or document. It records when its delay or its lease ends, by the clocks of the clients. A
consumer lists a queue as `Entry` values, sorts those that are due, and tries to claim the first ones. The claim is an
atomic change, so it fails if another consumer was faster.
"""

from __future__ import annotations

import math
import re
import threading
import time
import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from celeriac._core.model.message import Depth
from celeriac._core.model.stores.facts import Durability
from celeriac._core.model.stores.priorities import NORMAL
from celeriac.adapters.simple.broker import SimpleBroker
from celeriac.adapters.simple.queues import QueueItem, Received, Traits

_NAME = re.compile(r"(?P<stem>.*?)(?:-p(?P<level>\d)-d(?P<due>\d+)-n(?P<deliveries>\d+))?", re.DOTALL)
_BACKLOG = 1000
_BACKLOG_S = 1.0
"""A listing with more than `_BACKLOG` ready messages is reused for this long, because listing is then the main cost."""


class Entry(NamedTuple):
    """A stored message without its data. Entries sort in the order of delivery."""

    rank: int
    """9 minus the priority level."""
    stem: str
    """Unique, and ordered by the time of publishing. It has the form ``MILLISECONDS_ID``, as in Celery."""
    due_ms: int = 0
    """When the delay or the lease ends, in POSIX milliseconds; 0 if there is neither."""
    deliveries: int = 0
    is_claimed: bool = False
    locator: Any = None
    """What the adapter needs to find the message, such as a file name or a revision."""

    @classmethod
    def parse(cls, name: str, locator: Any) -> Entry:
        """Return the entry with this `name`. A name that Celery chose is only a stem."""
        found = _NAME.fullmatch(name)
        assert found is not None
        level = int(found["level"] or NORMAL)
        return cls(
            rank=9 - level,
            stem=found["stem"],
            due_ms=int(found["due"] or 0),
            deliveries=int(found["deliveries"] or 0),
            locator=locator,
        )

    @property
    def name(self) -> str:
        """The entry as text, for stores that list only names: ``1767225600000_7f3a-p5-d0-n1``."""
        return f"{self.stem}-p{9 - self.rank}-d{self.due_ms}-n{self.deliveries}"

    def claimed(self, lease_s: float) -> Entry:
        """Return the entry after one more delivery, with a lease that starts now."""
        return self._replace(due_ms=after_ms(lease_s), deliveries=self.deliveries + 1, is_claimed=True)


def after_ms(seconds: float) -> int:
    """Return the time `seconds` from now, in POSIX milliseconds. It is never early, and for 0 it is already due."""
    return math.ceil((time.time() + seconds) * 1000) if seconds else int(time.time() * 1000)


def escape_queue(queue: str) -> str:
    """Return the name of a queue as one segment of a path. `urllib.parse.unquote` reverses this."""
    return re.sub(r"[%/\0\n]|^\.(?=\.?$)", lambda found: f"%{ord(found[0]):02X}", queue)


def document_traits(name: str, durability: Durability, **more: Any) -> Traits:
    """Return the traits of a broker that stores priorities and delays in its documents."""
    return Traits(
        name, durability, ordered=True, priorities=True, delay_max_s=math.inf, detects_lost_leases=True, **more
    )


class DocumentBroker(SimpleBroker):
    """A `SimpleBroker` that finds messages by listing them.

    A subclass implements `_list`, `_claim`, `_read` and `_discard` instead of `_receive`, `_count`, `_peek` and
    `_purge`. The arguments are those of `SimpleBroker`.
    """

    def __init__(
        self, url: str, options: Mapping[str, Any], traits: Traits, store_id: str, state_namespace: str = ""
    ) -> None:
        super().__init__(url, options, traits, store_id, state_namespace)
        self._backlogs: dict[str, tuple[float, list[Entry]]] = {}
        """By queue, the monotonic time of the last listing, and its ready entries that are left, the next one last."""
        self._stamp_ns = 0
        """The time in the last stem that this object made. Each new one is later, even if the clock stands still."""
        self._stamping = threading.Lock()

    def _after_fork(self) -> None:
        super()._after_fork()
        self._backlogs = {}
        self._stamping = threading.Lock()

    # ---------------------------------------------------------------- hooks

    def _list(self, queue: str) -> Iterable[Entry]:
        """Return all entries of a queue, in any order. One whose lease has ended is delivered again."""
        raise NotImplementedError

    def _claim(self, queue: str, entries: Sequence[Entry], lease_s: float) -> Sequence[Received]:
        """Claim the entries that nobody has claimed or renewed since they were listed, and keep their order."""
        raise NotImplementedError

    def _read(self, queue: str, entries: Sequence[Entry]) -> Sequence[bytes]:
        """Return the data of the entries that still exist, in their order."""
        raise NotImplementedError

    def _discard(self, queue: str, entries: Sequence[Entry]) -> int:
        """Delete the entries that are unchanged since they were listed, and return their number."""
        raise NotImplementedError

    def _ready(self, queue: str, limit: int) -> list[Entry]:
        """Return the next `limit` or more due entries, sorted. Override this if the store has an index."""
        now_ms = after_ms(0)
        return sorted(entry for entry in self._list(queue) if entry.due_ms <= now_ms)

    # ---------------------------------------------------------------- shared

    def _new_entry(self, message: QueueItem) -> Entry:
        """Return the entry for a message that is stored now."""
        with self._stamping:
            now_ns = max(time.time_ns(), self._stamp_ns + 1)
            self._stamp_ns = now_ns
        stem = f"{now_ns // 10**6}_{now_ns % 10**6:06}{uuid.uuid4().hex[:16]}"
        return Entry(9 - message.level, stem, after_ms(message.delay_s) if message.delay_s else 0)

    def _receive(self, queue: str, limit: int, lease_s: float, wait_s: float) -> Sequence[Received]:
        listed_at, entries = self._backlogs.pop(queue, (0.0, []))
        if len(entries) < _BACKLOG or time.monotonic() > listed_at + _BACKLOG_S:
            listed_at = time.monotonic()
            entries = self._ready(queue, limit)[::-1]
        if not self._outages.leases_may_end():
            # The store has recently not answered, so nobody could renew a lease. Expired claims stay with their owners.
            entries = [entry for entry in entries if not entry.is_claimed]
        got: list[Received] = []
        while entries and len(got) < limit:
            got += self._claim(queue, [entries.pop() for _ in range(min(len(entries), limit - len(got)))], lease_s)
        self._backlogs[queue] = listed_at, entries
        return got

    def _count(self, queue: str) -> Depth:
        entries = list(self._list(queue))
        now_ms = after_ms(0)
        # An entry that is not due is either delayed (False) or under a lease (True). All others are ready.
        later = [entry.is_claimed for entry in entries if entry.due_ms > now_ms]
        return Depth(queue, len(entries) - len(later), later.count(False), later.count(True))

    def _peek(self, queue: str, limit: int) -> Sequence[bytes]:
        entries = self._ready(queue, limit)[:limit]
        return self._read(queue, entries) if entries else ()

    def _purge(self, queue: str) -> int:
        now_ms = after_ms(0)
        entries = [entry for entry in self._list(queue) if not entry.is_claimed or entry.due_ms <= now_ms]
        return self._discard(queue, entries) if entries else 0
