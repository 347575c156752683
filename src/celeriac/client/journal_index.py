"""The index of the durable tasks that have waited and not ended, in the sorted keys of the state store.

A task is added before each of its suspensions is written, and removed after its end. So the index may have a task too
many, but none too few. A task that never waits costs no write here.
"""

from __future__ import annotations

import hashlib
import struct
from contextlib import suppress

import msgspec

from celeriac.client.journals import StoredJournal
from celeriac.model.errors import BackendError
from celeriac.model.ports import SortedStore

INDEX_PREFIX = b"j"
"""The task history uses other first bytes."""


def add_to_index(stored: StoredJournal) -> None:
    """List a task, if the state store has sorted keys. Idempotent. Raises BackendUnavailable."""
    index = _index(stored)
    if index is not None:
        index.write_sorted({_key(stored): msgspec.msgpack.encode((stored.task_id, stored.journal.task))})


def remove_from_index(stored: StoredJournal) -> None:
    """Remove a task that has ended. Never raises a store's error."""
    if stored.journal.has_timers:
        with suppress(BackendError):  # a listing leaves it out
            index = _index(stored)
            if index is not None:
                index.write_sorted({}, delete=[_key(stored)])


def _index(stored: StoredJournal) -> SortedStore | None:
    return stored.app.state_store.backend("a durable task").sorted


def _key(stored: StoredJournal) -> bytes:
    """Return a key that sorts by the task's start. An id may be longer than a key."""
    journal = stored.journal
    digest = hashlib.blake2b(msgspec.msgpack.encode((stored.task_id, journal.task)), digest_size=12).digest()
    return INDEX_PREFIX + struct.pack(">Q", int(journal.started_at * 1e6)) + digest
