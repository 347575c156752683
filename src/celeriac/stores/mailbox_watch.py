"""A long-lived wait for many result records, built on `ResultMailbox`."""

from __future__ import annotations

import time
import weakref
from collections.abc import Sequence
from typing import Any

from celeriac.model.message import Record
from celeriac.model.shield import shield
from celeriac.stores.mailbox import ResultMailbox
from celeriac.stores.watching import WatchState


class MailboxWatch:
    """A `Watch` on a mailbox. If it is garbage collected without being closed, the next wait cleans it up."""

    def __init__(self, mailbox: ResultMailbox[Any]) -> None:
        self._mailbox = mailbox
        self._wanted = WatchState()
        self._ids: set[str] = set()
        with _shielded():
            mailbox.begin(self._wanted)
            self._dropped = weakref.finalize(self, mailbox.abandon, self._wanted, self._ids)
            self._dropped.atexit = False

    def add(self, ids: Sequence[str]) -> None:
        """Start watching these task ids."""
        with _shielded(), self._mailbox.lock:
            new = [task_id for task_id in dict.fromkeys(ids) if task_id not in self._ids]
            if new and self._dropped.alive:
                self._ids.update(new)
                self._mailbox.want(self._wanted, new)

    def discard(self, ids: Sequence[str]) -> None:
        """Stop watching these task ids."""
        with _shielded(), self._mailbox.lock:
            known = [task_id for task_id in dict.fromkeys(ids) if task_id in self._ids]
            self._ids.difference_update(known)
            self._mailbox.unwant(self._wanted, known)

    def wait(self, wait_s: float) -> list[Record]:
        """Return the changed records, each change once, or none after about `wait_s` or after `wake`.

        Raises:
            BackendUnavailable: The backend is closed or has been unavailable for a long time.
        """
        with _shielded():
            return self._mailbox.until(self._ready_records, time.monotonic() + wait_s)

    def _ready_records(self) -> list[Record] | None:
        wanted = self._wanted
        found = wanted.pop_updates()
        if not found and not wanted.woken:
            return None
        wanted.woken = False
        return found

    def wake(self) -> None:
        """Make the thread that is in `wait` return."""
        with _shielded():
            self._mailbox.wake(self._wanted)

    def close(self) -> None:
        """Stop watching all ids. Idempotent."""
        with _shielded():
            if self._dropped.detach() is not None:
                self._mailbox.end(self._wanted, self._ids)
            self._mailbox.wake(self._wanted)


class _shielded:  # noqa: N801 - reads as a function
    """A context manager that defers task time limits until the block ends."""

    def __enter__(self) -> None:
        shield.mine.enter()

    def __exit__(self, *_: object) -> None:
        shield.mine.leave()
