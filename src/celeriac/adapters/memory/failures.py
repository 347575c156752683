"""The dead letters and failures of a memory store."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Container, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from msgspec.structs import replace

from celeriac.adapters.base import failures as base
from celeriac.model.failures import GROUPS_MAX, FailureGroup, FailureLimits, FailureTotals
from celeriac.model.message import Bury, DeadLetter
from celeriac.model.ports import Clock


class _Entry(NamedTuple):
    key: int
    letter: DeadLetter
    group: str | None
    size_bytes: int


class MemoryFailures(base.BaseFailureStore):
    """The letters of a memory store, by the keys of their messages. Implements `FailureStore`.

    Args:
        lock: The store's lock, which the callers of `add` and `remove` hold.
        clock: The store's clock.
        delete: Deletes the buried message with a key, and calls `remove`.
        flags: The ids of the cancelled tasks.
    """

    def __init__(
        self, lock: AbstractContextManager[object], clock: Clock, delete: Callable[[int], object], flags: Container[str]
    ) -> None:
        self._lock = lock
        self._clock = clock
        self._delete = delete
        self._flags = flags
        self.dead: dict[int, DeadLetter] = {}
        """By key, the letters that are not failures, oldest first."""
        self.failed_by_queue = Counter[str]()
        self._keys_by_id: dict[str, list[int]] = {}
        self._positions: dict[int, int] = {}
        self._entries: dict[int, _Entry] = {}
        self._members: dict[str, list[int]] = {}
        self._indexed: list[int] = []
        self._failed: list[int] = []
        self._last = self._size_bytes = self._dropped = 0

    def add(self, key: int, letter: DeadLetter, verdict: Bury) -> None:
        """Add the letter of a message that has been buried."""
        position = self._positions[key] = self._last = max(base.position_at(letter.buried_at), self._last + 1)
        message, group = letter.message, None
        size_bytes = base.size_of(len(message.headers) + len(message.body), verdict)
        if not verdict.parked:
            letter = replace(letter, buried_at=position / 1e6, error=base.error_of(verdict), failed=verdict.failed)
            group = base.group_id(message.task, verdict)
            if group not in self._members and len(self._members) >= GROUPS_MAX:
                group = base.MIXED_GROUPS[verdict.failed]
            self._members.setdefault(group, []).append(position)
            self._indexed.append(position)
        if letter.failed:
            self._failed.append(position)
            self._size_bytes += size_bytes
            self.failed_by_queue[message.queue] += 1
        else:
            self.dead[key] = letter
        self._entries[position] = _Entry(key, letter, group, size_bytes)
        self._keys_by_id.setdefault(message.id, []).append(key)

    def remove(self, key: int) -> None:
        """Remove the letter of a message that is revived or deleted."""
        position = self._positions.pop(key)
        _, letter, group, size_bytes = self._entries.pop(position)
        if group is not None:
            for positions in (self._members[group], self._indexed):
                del positions[bisect_left(positions, position)]
            if not self._members[group]:
                del self._members[group]
        if letter.failed:
            del self._failed[bisect_left(self._failed, position)]
            self._size_bytes -= size_bytes
            self.failed_by_queue[letter.message.queue] -= 1
        else:
            del self.dead[key]
        self._keys_by_id[letter.message.id].remove(key)
        if not self._keys_by_id[letter.message.id]:
            del self._keys_by_id[letter.message.id]

    def keys_of(self, ids: Sequence[str], until_at: float | None = None) -> set[int]:
        """Return the keys of the letters with these task ids, without those indexed after `until_at`."""
        entries = (self._entries[self._positions[key]] for each in ids for key in self._keys_by_id.get(each, ()))
        return {
            key for key, letter, _, _ in entries if until_at is None or letter.parked or letter.buried_at <= until_at
        }

    def find(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        """Return the letters with these task ids, newest first."""
        with self._lock:
            positions = {self._positions[key] for key in self.keys_of(ids)}
            return [self._entries[position].letter for position in sorted(positions, reverse=True)]

    def cancelled(self, ids: Sequence[str]) -> frozenset[str]:
        """Return those of these letters' task ids that are cancelled."""
        with self._lock:
            return frozenset(task_id for task_id in ids if task_id in self._flags)

    def totals(self) -> FailureTotals:
        """Return the number and size of the failures, and how many were dropped."""
        with self._lock:
            return FailureTotals(len(self._failed), self._size_bytes, self._dropped)

    def trim(self, limits: FailureLimits) -> tuple[int, int]:
        """Delete a batch of the oldest failures that are outside the limits. Return how many expired and were dropped."""
        with self._lock:
            oldest = self._failed[: base.TRIM_MAX]
            sizes = ((position, self._entries[position].size_bytes) for position in oldest)
            expired, dropped = base.count_outside(sizes, self.totals(), limits, self._clock.wall())
            for position in oldest[: expired + dropped]:
                self._delete(self._entries[position].key)
            self._dropped += dropped
            return expired, dropped

    def _groups(self) -> list[FailureGroup]:
        groups = []
        with self._lock:
            for name, members in self._members.items():
                last = self._entries[members[-1]].letter
                assert last.error is not None
                counted = len(members), members[0] / 1e6, last.buried_at, last.failed, name in base.MIXED_GROUPS
                groups.append(FailureGroup(name, last.message.task, last.error, last.message.id, *counted))
        return groups

    def _between(
        self, group: str | None, low: int, high: int, limit: int, oldest_first: bool
    ) -> list[tuple[int, DeadLetter]]:
        with self._lock:
            members = self._indexed if group is None else self._members.get(group, [])
            places = range(bisect_left(members, low), bisect_right(members, high))
            chosen = [members[place] for place in (places if oldest_first else places[::-1])[:limit]]
            return [(position, self._entries[position].letter) for position in chosen]
