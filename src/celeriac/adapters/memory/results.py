"""In-process result records by task id, with expiry and blocking waits."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress

from celeriac.adapters.base.watch import WatchState
from celeriac.model.message import Record
from celeriac.model.ports import Clock
from celeriac.model.states import READY_STATES, SUCCESS

# Reads hide expired records, so removing them is not urgent.
_SWEEP_EACH_S = 1.0
# A waiter checks again after this long without a wakeup.
_POLL_INTERVAL_S = 1.0


class MemoryResults:
    """The result records of a memory store, guarded by the store's lock."""

    def __init__(self, lock: threading.RLock, clock: Clock) -> None:
        self._arrived = threading.Condition(lock)
        self._clock = clock
        self._records: dict[str, tuple[Record, float | None]] = {}
        self._watches: list[WatchState] = []
        self._swept_at = clock.monotonic()

    def write(self, records: Iterable[Record]) -> None:
        """Store records, never replacing a SUCCESS, and wake the waiters."""
        with self._arrived:
            now = self._clock.monotonic()
            for record in records:
                if (old := self._unexpired(record.id, now)) is None or old.state != SUCCESS:
                    until = None if record.expires_s is None else now + record.expires_s
                    self._records[record.id] = (record, until)
                    for wanted in self._watches:
                        wanted.offer(record)
            self._sweep(now)
            self._arrived.notify_all()

    def read(self, ids: Sequence[str]) -> list[Record | None]:
        """Return the records in the order of `ids`, with None for unknown or expired ones."""
        with self._arrived:
            now = self._clock.monotonic()
            return [self._unexpired(task_id, now) for task_id in ids]

    def forget(self, ids: Iterable[str]) -> None:
        """Delete records; unknown ids are ignored."""
        with self._arrived:
            for task_id in ids:
                self._records.pop(task_id, None)

    def forget_failure(self, task_id: str) -> None:
        """Delete the record of a task that will run again, unless it is a SUCCESS."""
        entry = self._records.get(task_id)
        if entry is not None and entry[0].state != SUCCESS:
            del self._records[task_id]

    def wait(self, ids: Sequence[str], wait_s: float, final: bool) -> list[Record]:
        """Return the records of `ids` as soon as there is one, or an empty list after `wait_s`.

        With `final`, only records in a ready state count.
        """
        deadline = time.monotonic() + wait_s
        with self._arrived:
            while True:
                found = [record for record in self.read(ids) if record is not None]
                if final:
                    found = [record for record in found if record.state in READY_STATES]
                left_s = deadline - time.monotonic()
                if found or left_s <= 0:
                    return found
                self._arrived.wait(min(left_s, _POLL_INTERVAL_S))

    def watch(self) -> MemoryWatch:
        """Return a new watch, a long-lived wait for many results."""
        return MemoryWatch(self)

    def _unexpired(self, task_id: str, now: float) -> Record | None:
        entry = self._records.get(task_id)
        if entry is None:
            return None
        if entry[1] is not None and entry[1] <= now:
            del self._records[task_id]
            return None
        return entry[0]

    def _sweep(self, now: float) -> None:
        if now - self._swept_at < _SWEEP_EACH_S:
            return
        self._swept_at = now
        for task_id in [key for key, (_, until) in self._records.items() if until is not None and until <= now]:
            del self._records[task_id]


class MemoryWatch:
    """A long-lived wait for many results in a memory store."""

    def __init__(self, results: MemoryResults) -> None:
        self._results = results
        self._arrived = results._arrived  # noqa: SLF001 - same module
        self._wanted = WatchState()
        with self._arrived:
            results._watches.append(self._wanted)  # noqa: SLF001 - same module

    def add(self, ids: Sequence[str]) -> None:
        """Start watching `ids`."""
        with self._arrived:
            self._wanted.add(ids)
            self._arrived.notify_all()

    def discard(self, ids: Sequence[str]) -> None:
        """Stop watching `ids`."""
        with self._arrived:
            self._wanted.discard(ids)

    def wait(self, wait_s: float) -> list[Record]:
        """Return new records, each change once, or an empty list after `wait_s` or after `wake`."""
        deadline = time.monotonic() + wait_s
        wanted = self._wanted
        with self._arrived:
            while True:
                for record in self._results.read(wanted.unseen()):
                    if record is not None:
                        wanted.offer(record)
                found, left_s = wanted.pop_updates(), deadline - time.monotonic()
                if found or left_s <= 0 or wanted.woken:
                    wanted.woken = False
                    return found
                self._arrived.wait(min(left_s, _POLL_INTERVAL_S))

    def wake(self) -> None:
        """Make a blocked `wait` return."""
        with self._arrived:
            self._wanted.woken = True
            self._arrived.notify_all()

    def close(self) -> None:
        """Stop watching. Idempotent."""
        self.wake()
        with self._arrived, suppress(ValueError):
            self._results._watches.remove(self._wanted)  # noqa: SLF001 - same module
