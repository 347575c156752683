"""Which of several schedulers sends an entry, if there is no state store.

Each scheduler then has its cursors in a file, and would send every run. If the broker has `ConnectionLocks`, only the
scheduler with an entry's lock sends that entry. The others leave its runs out and record them, so that they make up
none later. A lock is for one call and its schedule, because the schedulers of one app may have different entries. It is
taken when a run is due, and kept.

A lock outlives a connection that the server has not yet noticed to be dead. That has two consequences:

- A scheduler that has reconnected or restarted may find its own lock taken. Its file therefore names the connection on
  which it has taken each lock. While that connection exists, the scheduler sends without the lock. So do schedulers
  that share the file, whose shared cursors keep them from sending a run twice.
- If the holder's host vanishes, the others go on leaving its runs out for a while. The one that takes over names them.

If the broker cannot tell who has a lock, a scheduler sends the entry unless another has sent its last run.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from hashlib import sha256
from math import inf
from typing import NamedTuple

from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected
from celeriac._core.model.ports import ConnectionLocks
from celeriac.beat.scheduler import logger
from celeriac.beat.store import ScheduleStore
from celeriac.beat.ticks import DueRun
from celeriac.schedules.entries import PeriodicEntry

_ANOTHER = "another"
"""In the file, in place of the id of a connection: a scheduler with another file has sent the entry's last run."""
_RECORD_KEEP_S = 400 * 86400.0
"""Longer than the time between two runs of a yearly entry."""
_DELETION_S = 1.0
"""The server frees the locks of a dead connection one by one. This is how long that may take."""
_RETRY_S = 0.1
_REFUSED_S = 30.0
"""The pause after the broker could not tell who has a lock."""
_LEFT_MAX = 1000


def lock_name(store: ScheduleStore, entry: PeriodicEntry, fingerprint: int) -> str:
    """Return the name of an entry's lock. `fingerprint` is that of its schedule."""
    call = (entry.task, entry.args, entry.kwargs, entry.options)
    text = repr((store.app_name, store.namespace, entry.name, call, fingerprint))
    return sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:32]


class _LeftRun(NamedTuple):
    """A run that was left to another scheduler at the monotonic time `at`."""

    at: float
    run: DueRun


class _Left(NamedTuple):
    """The runs of an entry that were left to a holder which may have been dead already."""

    entry_name: str
    runs: deque[_LeftRun]


class EntryLocks:
    """The locks of one scheduler. Its methods raise BrokerUnavailable and the errors of the file."""

    def __init__(self, store: ScheduleStore) -> None:
        self._store = store
        self._held: set[str] = set()
        self._left: dict[str, _Left] = {}
        """By the name of the lock."""
        self._waits_until = -inf
        """Until this monotonic time, a lock of a connection that has just ended may not be free yet."""
        self._paused_until = -inf
        self._has_warned = False

    def runs_to_send(self, lock: str, entry_name: str, runs: list[DueRun], missed_until: float) -> list[DueRun]:
        """Return those of an entry's due runs that this scheduler sends. Runs up to `missed_until` are missed ones."""
        last_holder = self._read_holder(lock)
        if last_holder == _ANOTHER and (missed := [run for run in runs if run.due_at.timestamp() <= missed_until]):
            text = "Periodic task %r: %s left to the scheduler that has sent it before, and left out if that is gone"
            logger.warning(text, entry_name, _describe(missed), extra={"action": "beat.missed"})
            runs = runs[len(missed) :]

        if not runs or self._takes_turn(lock, last_holder):
            return runs

        left = self._left.setdefault(lock, _Left(entry_name, deque(maxlen=_LEFT_MAX)))
        left.runs.extend(_LeftRun(time.monotonic(), run) for run in runs)
        text = "Periodic task %r is left to another scheduler"
        logger.info(text, entry_name, extra={"action": "beat.left_to_another"})
        return []

    def review(self) -> None:
        """Ask again for the locks whose holders must have been noticed by now, if they were dead at the last run."""
        locks = self._locks() if self._left else None
        if locks is None:
            return

        noticed_until = time.monotonic() - locks.release_delay_s()
        for lock in [lock for lock, left in self._left.items() if left.runs[-1].at <= noticed_until]:
            self._takes_turn(lock, _ANOTHER)
            self._left.pop(lock, None)

    def keep_only(self, wanted: Collection[str]) -> None:
        """Release all locks but the `wanted` ones, so that others send the entries that this scheduler no longer does."""
        self._left = {lock: left for lock, left in self._left.items() if lock in wanted}
        for lock in self._held.difference(wanted):
            if (locks := self._locks()) is not None:
                with suppress(BrokerRejected):  # it ends with the connection
                    locks.release(lock)
            self._store.kv().delete_many([self._key(lock)])
            self._held.remove(lock)

    def _takes_turn(self, lock: str, last_holder: str) -> bool:
        """Return whether this scheduler sends an entry now."""
        locks = self._locks()
        if locks is None or time.monotonic() < self._paused_until:
            return last_holder != _ANOTHER

        try:
            return self._ask(locks, lock, last_holder)
        except (BrokerRejected, BrokerMisconfigured) as exc:
            self._paused_until = time.monotonic() + _REFUSED_S
            if not self._has_warned:
                text = "The broker gives no locks for periodic tasks, so several schedulers may each send a run: %s"
                logger.warning(text, exc, extra={"action": "beat.no_locks"})
            self._has_warned = True
            return last_holder != _ANOTHER

    def _ask(self, locks: ConnectionLocks, lock: str, last_holder: str) -> bool:
        holder_id = locks.holder_id()
        was_on_other_connection = last_holder not in ("", _ANOTHER, holder_id)
        if was_on_other_connection and locks.is_connected(last_holder):
            return True

        # The file comes first, because the connection may die after the server has granted the lock.
        if last_holder not in (_ANOTHER, holder_id):
            self._write_holder(lock, holder_id)
        is_acquired = locks.acquire(lock) or (was_on_other_connection and self._acquire_once_freed(locks, lock))
        self._write_holder(lock, holder_id if is_acquired else _ANOTHER)

        if is_acquired:
            self._held.add(lock)
            self._name_left_runs(lock)
        else:
            self._held.discard(lock)
            self._forget_sent_runs(lock, time.monotonic() - locks.release_delay_s())
        return is_acquired

    def _acquire_once_freed(self, locks: ConnectionLocks, lock: str) -> bool:
        """Try for a moment to take a lock that may still be this scheduler's own. Many entries share that moment."""
        if time.monotonic() > self._waits_until + _REFUSED_S:
            self._waits_until = time.monotonic() + _DELETION_S

        while time.monotonic() < self._waits_until:
            time.sleep(_RETRY_S)
            if locks.acquire(lock):
                return True
        return False

    def _forget_sent_runs(self, lock: str, until: float) -> None:
        """Forget the runs that were left before `until`. Their holder was alive then, since it still has the lock."""
        if (left := self._left.get(lock)) is None:
            return
        while left.runs and left.runs[0].at <= until:
            left.runs.popleft()
        if not left.runs:
            del self._left[lock]

    def _name_left_runs(self, lock: str) -> None:
        if (left := self._left.pop(lock, None)) is not None:
            text = "Periodic task %r is taken over from a scheduler that is gone: %s possibly left out"
            runs = _describe([each.run for each in left.runs])
            logger.warning(text, left.entry_name, runs, extra={"action": "beat.taken_over"})

    def _locks(self) -> ConnectionLocks | None:
        app = self._store.app
        if app.conf["task_always_eager"]:
            return None
        try:
            return app._celeriac.producer.broker().connection_locks()
        except BrokerMisconfigured:  # the send reports it
            return None

    def _key(self, lock: str) -> str:
        return self._store.key(f"holder:{lock}")

    def _read_holder(self, lock: str) -> str:
        (value,) = self._store.kv().get_many([self._key(lock)])
        return (value or b"").decode()

    def _write_holder(self, lock: str, holder_id: str) -> None:
        self._store.kv().set(self._key(lock), holder_id.encode(), _RECORD_KEEP_S)


def _describe(runs: Sequence[DueRun]) -> str:
    first, last = (run.due_at.isoformat(timespec="seconds") for run in (runs[0], runs[-1]))
    return f"the run due at {first} is" if len(runs) == 1 else f"the {len(runs)} runs due from {first} to {last} are"
