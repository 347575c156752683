"""Waiting for results in a SQL database, by notifications where there are any and by polling.

Each process sends its address, a random id, with its tasks as ``reply_to``. On PostgreSQL, whoever stores a result
sends the task id to the channel of that address. Notifications can be lost, and a process may wait for a task that
another has sent, so a watch always polls too.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import Any, NamedTuple

from celeriac._core.model.ids import random_id
from celeriac._core.model.message import Record
from celeriac._core.model.ports import ResultWaits, ResultWatch
from celeriac._core.model.states import READY_STATES
from celeriac._core.runtime.backoff import Backoff, PollPacer
from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.base.watch import WatchState
from celeriac.adapters.sql.database import Database
from celeriac.adapters.sql.deadlines import Timeout
from celeriac.adapters.sql.dialects import STALL_S
from celeriac.adapters.sql.listener import Listener
from celeriac.adapters.sql.results import Results, result_channel

_POLL_FIRST_S = 0.01
_POLL_MAX_S = 0.1
_POLL_AFTER_FAILURE_S = 0.5
_PAUSE_PER_READ = 3
"""A pause lasts at least this many times as long as the reads before it, which limits the load of a large watch."""
_READ_MIN_S = 1.0
"""The time that a read gets even if the wait that it belongs to has less left."""


class _Outage(NamedTuple):
    """When the reads of waiting callers began to fail, and when the last one did, in monotonic seconds."""

    first_at: float
    last_at: float


class SqlWaits(ResultWaits):
    """The waits of one process for the results in a database.

    Args:
        options: Those of `Listener`.
    """

    def __init__(self, db: Database, results: Results, options: Mapping[str, Any]) -> None:
        self._db = db
        self._results = results
        self._outage: _Outage | None = None
        self.listener = Listener(db, lambda: result_channel(self._address), options)
        self.renew_address()
        _instances.add(self)

    @property
    def address(self) -> str:
        """The `reply_to` value with which this process is notified of results. It differs in a forked child."""
        return self._address

    def renew_address(self) -> None:
        """Choose a new address."""
        self._address = random_id()

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until one of `ids` has a record (with `final`, in a ready state). Return nothing after about `wait_s`."""
        deadline = time.monotonic() + wait_s
        with closing(self.watch()) as watch:
            watch.add(ids)
            while True:
                found = watch.wait(deadline - time.monotonic())
                found = [record for record in found if not final or record.state in READY_STATES]
                if found or time.monotonic() >= deadline:
                    return found

    def watch(self) -> ResultWatch:
        """Return a new watch, a long-lived wait for many results."""
        self._db.check_open()
        return SqlWatch(self._read, self.listener)

    def _read(self, ids: Sequence[str], left_s: float) -> Sequence[Record | None] | None:
        """Read within the time that a wait has left. Return None during an outage, until it has lasted `STALL_S`."""
        began_at = time.monotonic()
        timeout = Timeout(min(self._db.fixed_timeout.first_s, max(left_s, _READ_MIN_S)))
        try:
            records = self._db.read(self._results.read, ids, timeout=timeout)
        except StoreUnavailable:
            self._db.check_open()
            if self._note_failure(began_at) > STALL_S:
                raise
            return None
        self._outage = None
        return records

    def _note_failure(self, began_at: float) -> float:
        """Record that a read has failed, and return the seconds for which reads have been failing.

        A failure that begins `STALL_S` or more after the last one counts as a new outage.
        """
        known = self._outage
        first_at = known.first_at if known and began_at - known.last_at < STALL_S else began_at
        now = time.monotonic()
        self._outage = _Outage(first_at, last_at=now)
        return now - first_at


_instances = after_fork_each(SqlWaits.renew_address)


class SqlWatch:
    """A `ResultWatch` that looks up each id that it is notified of, and all of its ids at a growing interval.

    Args:
        read: Takes ids and the seconds that the wait has left. Returns their records, or None if it failed.
    """

    def __init__(
        self, read: Callable[[Sequence[str], float], Sequence[Record | None] | None], listener: Listener
    ) -> None:
        self._read = read
        self._listener = listener
        self._changed = threading.Condition()
        self._wanted = WatchState()
        """The watched ids, those among them that are to be read next, and the changes to report."""
        self._backoff = Backoff(_POLL_FIRST_S, _POLL_MAX_S)
        self._pacer = PollPacer(_PAUSE_PER_READ)
        self._poll_at = time.monotonic() + _POLL_FIRST_S
        listener.add(self._on_notification)

    def _on_notification(self, task_id: str | None) -> None:
        with self._changed:
            if task_id is not None:
                self._wanted.schedule_fetch(task_id)
            if self._wanted.has_unseen():
                self._changed.notify_all()

    def add(self, ids: Sequence[str]) -> None:
        """Start watching these task ids."""
        with self._changed:
            self._wanted.add(ids)
            self._backoff.reset()
            self._changed.notify_all()

    def discard(self, ids: Sequence[str]) -> None:
        """Stop watching these task ids."""
        with self._changed:
            self._wanted.discard(ids)

    def wait(self, wait_s: float) -> list[Record]:
        """Return the changed records, each change once, or none after about `wait_s` or after `wake`."""
        wanted = self._wanted
        deadline = time.monotonic() + wait_s
        while True:
            began_at = time.monotonic()
            with self._changed:
                is_poll = began_at >= self._poll_at
                if is_poll:
                    wanted.schedule_recheck()
                ids = self._ids_to_read()

            records = self._read(ids, deadline - began_at) if ids else ()
            now = time.monotonic()

            with self._changed:
                for record in filter(None, records or ()):
                    wanted.offer(record)
                found = wanted.pop_updates()

                if records is None:
                    self._poll_at = now + _POLL_AFTER_FAILURE_S
                elif is_poll:
                    if found:
                        self._backoff.reset()
                    self._poll_at = now + max(self._backoff.next_delay(), self._pacer.pause_after(now - began_at))

                if found or wanted.woken or now >= deadline:
                    wanted.woken = False
                    return found
                if not wanted.has_unseen():
                    wake_at = min(self._poll_at, deadline) if len(wanted) else deadline
                    self._changed.wait(wake_at - now)

    def _ids_to_read(self) -> list[str]:
        """Take all ids that are scheduled to be read, each once."""
        ids: list[str] = []
        while some := self._wanted.unseen():
            ids += some
        return list(dict.fromkeys(ids))

    def wake(self) -> None:
        """Make a blocked `wait` return."""
        with self._changed:
            self._wanted.woken = True
            self._changed.notify_all()

    def close(self) -> None:
        """Stop watching. Idempotent."""
        self._listener.remove(self._on_notification)
        self.wake()
