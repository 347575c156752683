"""Waiting for results in a SQL database, by notifications where there are any and by polling."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

from celeriac.adapters.base.watch import WatchState
from celeriac.adapters.sql.listener import Listener
from celeriac.model.message import Record
from celeriac.runtime.backoff import Backoff, PollPacer

_POLL_FIRST_S = 0.01
_POLL_MAX_S = 0.1
_POLL_AFTER_FAILURE_S = 0.5
_PAUSE_PER_READ = 3
"""A pause lasts at least this many times as long as the reads before it, which limits the load of a large watch."""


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
