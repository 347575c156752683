"""One queue of a memory store. The callers hold the store's lock."""

from __future__ import annotations

import heapq
from collections import OrderedDict, deque
from collections.abc import Collection

from celeriac.model.message import Message


class StoredMessage:
    """A message in the store, with its mutable delivery state."""

    __slots__ = ("attempt", "crashes", "due_at", "history", "key", "level", "message", "published_at", "receipt_key")

    def __init__(self, key: int, level: int, message: Message, published_at: float) -> None:
        self.key = key
        """Its position, which a retry in an ordered lane inherits."""
        self.receipt_key = key
        self.level = level
        self.message = message
        self.published_at = published_at
        self.attempt = 0
        self.crashes = 0
        self.history = 0
        self.due_at: float | None = None


class MemoryQueue:
    """The waiting messages of a queue, and the order in which they are claimed."""

    __slots__ = ("_turns", "delayed", "ordered", "paused", "ready")

    def __init__(self) -> None:
        self.ready: dict[int, StoredMessage] = {}
        """By key. Includes those that wait for an earlier message of their lane."""
        self.delayed: list[tuple[float, int]] = []
        """Heap of (due, key)."""
        self.ordered: dict[str, deque[StoredMessage]] = {}
        """The messages of each ordered lane, also if they are claimed or parked."""
        self.paused = False
        self._turns: dict[int, OrderedDict[str, list[int]]] = {}
        """By level and lane, a heap of the keys that can be claimed. The lane whose turn it is comes first."""

    def make_ready(self, held: StoredMessage) -> None:
        """Add a message to the ready ones."""
        self.ready[held.key] = held
        lane = held.message.lane
        if lane not in self.ordered or self.ordered[lane][0] is held:
            if held.level not in self._turns:
                self._turns[held.level] = OrderedDict()
            heapq.heappush(self._turns[held.level].setdefault(lane, []), held.key)

    def pop_next(self, skipped: Collection[str]) -> int | None:
        """Remove the ready message whose turn it is and return its key."""
        for level in sorted(self._turns, reverse=True):
            lanes = self._turns[level]
            for lane, keys in lanes.items():
                if lane not in skipped or not lane:
                    key = heapq.heappop(keys)
                    if keys:
                        lanes.move_to_end(lane)
                    else:
                        del lanes[lane]
                    del self.ready[key]
                    return key
        return None

    def join_lane(self, held: StoredMessage) -> None:
        """Put a message last in its lane, if that is ordered."""
        if held.message.ordered and held.message.lane:
            self.ordered.setdefault(held.message.lane, deque()).append(held)

    def leave_lane(self, held: StoredMessage) -> bool:
        """Remove a message that does not wait from its ordered lane. Return whether that has freed another one."""
        members = self.ordered.get(held.message.lane)
        if members is None or held not in members:
            return False
        was_first = members[0] is held
        members.remove(held)
        if not members:
            del self.ordered[held.message.lane]
        elif was_first and members[0].key in self.ready:
            self.make_ready(members[0])
            return True
        return False

    def remove(self, removed: Collection[StoredMessage], staying: Collection[int] = ()) -> None:
        """Remove waiting messages. Those with a key in `staying` keep their place in an ordered lane."""
        keys = {held.key for held in removed}
        self.delayed = sorted(each for each in self.delayed if each[1] not in keys)
        for key in keys:
            self.ready.pop(key, None)
        for level, lane in {(held.level, held.message.lane) for held in removed}:
            lanes = self._turns.get(level, OrderedDict())
            lanes[lane] = sorted(key for key in lanes.get(lane, ()) if key not in keys)
            if not lanes[lane]:
                del lanes[lane]
        for held in removed:
            if held.key not in staying:
                self.leave_lane(held)

    def ready_positions(self) -> list[tuple[int, int]]:
        """Return (minus level, key) of each ready message, in no order."""
        return [(-held.level, key) for key, held in self.ready.items()]
