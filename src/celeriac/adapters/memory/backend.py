"""The in-process result backend: ``memory://`` or ``memory://name``. It shares a store with the broker of that name."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from celeriac.adapters.memory.store import get_memory_store
from celeriac.model.chords import ChordFailures, ChordHeader, CompletedHeader, HeaderResult
from celeriac.model.errors import BackendUnavailable
from celeriac.model.facts import BackendFacts
from celeriac.model.ids import random_id
from celeriac.model.message import Record
from celeriac.model.ports import ResultWatch
from celeriac.model.ports._facade import _FacadeStateBackend
from celeriac.model.urls import parse_url


class MemoryBackend(_FacadeStateBackend):
    """The in-memory result backend. Implements `Backend`, `SupportsWait`, `ChordStore` and `AtomicKvStore`.

    Args:
        url: A ``memory://`` URL, whose host names the store.
        options: ``clock``, for tests that control time.
    """

    handles_tls_options = True  # nothing leaves the process, and tests may keep the settings of production

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        name = parse_url(url).host or ""
        self._store = get_memory_store(name, options.get("clock"))
        self._address = random_id()
        self._is_open = False
        self._facts = BackendFacts(
            name="memory",
            is_default_state=True,
            shared=False,
            durability="none",
            expires=True,
            pushes=True,
            store_id=f"memory://{name}",
        )

    @property
    def facts(self) -> BackendFacts:
        """The capabilities of this backend."""
        return self._facts

    @property
    def address(self) -> str:
        """An arbitrary `reply_to` value. Waiters are woken regardless of the value in a message."""
        return self._address

    def open(self) -> None:
        """Open the backend. Idempotent."""
        self._is_open = True

    def close(self) -> None:
        """Reject further calls. Records remain in the process. Idempotent."""
        self._is_open = False

    def write(self, records: Sequence[Record]) -> None:
        """Store records. The last record of an id wins, but a SUCCESS is never replaced."""
        self._check_open()
        self._store.results.write(records)

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the records in the order of `ids`, with None for unknown or expired ones."""
        self._check_open()
        return self._store.results.read(ids)

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records."""
        self._check_open()
        self._store.results.forget(ids)

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until one of `ids` has a record (with `final`, in a ready state). Return nothing after about `wait_s`."""
        self._check_open()
        return self._store.results.wait(ids, wait_s, final)

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of these chords."""
        self._check_open()
        self._store.chord_store.register_chords(headers)

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Add one task to the header of a chord."""
        self._check_open()
        self._store.chord_store.add_header_task(group_id, task_id, expires_s)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Count a header result. Return all header results if this task completed the chord, else None."""
        self._check_open()
        return self._store.chord_store.add_result(part)

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for these failed tasks, and return its earlier state."""
        self._check_open()
        return self._store.chord_store.withdraw_failures(group_id, tasks, dry_run)

    # ---------------------------------------------------------------- AtomicKvStore

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        self._check_open()
        return self._store.kv.get_many(keys)

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """Set the value and lifetime of `key`, replacing any existing ones."""
        self._check_open()
        self._store.kv.set(key, value, ttl_s)

    def delete_many(self, keys: Sequence[str]) -> None:
        """Delete `keys`."""
        self._check_open()
        self._store.kv.delete_many(keys)

    def scan(self, prefix: str) -> Iterator[str]:
        """Return an iterator over the keys that start with `prefix`."""
        self._check_open()
        return self._store.kv.scan(prefix)

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """Set `key` unless it exists, and return whether it was set."""
        self._check_open()
        return self._store.kv.add_if_absent(key, value, ttl_s)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """Add `by` to the counter at `key` and return the new value. Only the first increment sets the lifetime."""
        self._check_open()
        return self._store.kv.incr(key, by, ttl_s)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """Set `key` to `new` if its value is `old`, and return whether it was. None means a missing key."""
        self._check_open()
        return self._store.kv.compare_and_set(key, old, new, ttl_s)

    def watch(self) -> ResultWatch:
        """Return a new watch, a long-lived wait for many results."""
        self._check_open()
        return self._store.results.watch()

    def _check_open(self) -> None:
        if not self._is_open:
            raise BackendUnavailable("the memory backend is closed; call open() first")
