"""The result backend in a SQLite file, which it can share with the broker: ``sqlite:///results.db``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from celeriac.adapters.base.kv import check_entries, check_entry, check_key, check_swap, check_ttl
from celeriac.adapters.sqlite import chords, kv, results, sorted_keys
from celeriac.adapters.sqlite.store import get_sqlite_store
from celeriac.model.chords import ChordFailures, ChordHeader, CompletedHeader, HeaderResult
from celeriac.model.errors import BackendUnavailable
from celeriac.model.facts import BackendFacts
from celeriac.model.message import Record
from celeriac.model.ports import KeyRange, ResultWatch
from celeriac.model.ports._facade import _FacadeStateBackend


class SqliteBackend(_FacadeStateBackend):
    """The SQLite result backend. Implements `Backend`, `SupportsWait`, `ChordStore`, `AtomicKvStore` and `SortedStore` on one file.

    Args:
        url: A ``sqlite:///`` URL.
        options: ``connect_timeout_s`` and ``durability`` (``"process"`` or ``"power"``).
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._store = get_sqlite_store(url, options)
        self._is_open = False
        self._facts = BackendFacts(
            name="sqlite",
            is_default_state=True,
            shared=True,
            durability=options.get("durability", "process"),
            expires=True,
            pushes=True,
            store_id=f"sqlite://{self._store.path}",
        )

    @property
    def facts(self) -> BackendFacts:
        """The capabilities of this backend."""
        return self._facts

    @property
    def address(self) -> str:
        """The `reply_to` value with which results are pushed to this process. It differs in a forked child."""
        return self._store.oid

    def open(self) -> None:
        """Check the file's location and create or migrate it. Idempotent."""
        self._store.open(id(self))
        self._is_open = True

    def close(self) -> None:
        """Close files and sockets. Idempotent."""
        if self._is_open:
            self._is_open = False
            self._store.close(id(self))

    def _check_open(self) -> None:
        if not self._is_open:
            raise BackendUnavailable("the SQLite backend is closed; call open() first")

    def write(self, records: Sequence[Record]) -> None:
        """Store records in one transaction. The last record of an id wins, but a SUCCESS is never replaced."""
        self._check_open()
        self._store.write_records(records)

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the records in the order of `ids`, with None for unknown or expired ones."""
        self._check_open()
        return self._store.read_records(ids)

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records; unknown ids are ignored."""
        self._check_open()
        self._store.main.write(results.forget_records, ids)

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until one of `ids` has a record (with `final`, in a ready state). Return nothing after about `wait_s`."""
        self._check_open()
        return self._store.result_listener.wait(self._store.oid, ids, wait_s, final)

    # ---------------------------------------------------------------- ChordStore

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of these chords."""
        self._check_open()
        self._store.main.write(chords.register_chords, headers)

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Add one task to the header of a chord."""
        self._check_open()
        self._store.main.write(chords.add_header_task, group_id, task_id, expires_s)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Count a header result. Return all header results if this task completed the chord, else None."""
        self._check_open()
        found = self._store.main.write(chords.add_result, part)
        # Read outside the write transaction: there may be many results, and they no longer change.
        return self._store.main.read(chords.read_results, found) if isinstance(found, int) else found

    def add_results(self, parts: Sequence[HeaderResult]) -> Sequence[str]:
        """Count header results of one chord. Return the ids of those that would complete it, without counting them."""
        self._check_open()
        return self._store.main.write(chords.add_results, parts)

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for these failed tasks, and return its earlier state."""
        self._check_open()
        main = self._store.main
        return (main.read if dry_run else main.write)(chords.withdraw_failures, group_id, [*tasks], dry_run)

    # ---------------------------------------------------------------- SortedStore

    def write_sorted(self, entries: Mapping[bytes, bytes], delete: Sequence[bytes] = ()) -> None:
        """Add or replace `entries` and delete the keys in `delete`, in one transaction."""
        self._check_open()
        self._store.main.write(sorted_keys.write, entries, delete)

    def read_sorted(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        self._check_open()
        return self._store.main.read(sorted_keys.read, keys)

    def scan_sorted(self, span: KeyRange, limit: int, reverse: bool = False) -> Sequence[bytes]:
        """Return up to `limit` keys from the start of a range or, with `reverse`, from its end."""
        self._check_open()
        return self._store.main.read(sorted_keys.scan, span, limit, reverse)

    # ---------------------------------------------------------------- AtomicKvStore

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        self._check_open()
        return self._store.main.read(kv.get_many, keys) if keys else []

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """Set the value and lifetime of `key`, replacing any existing ones."""
        self._check_open()
        check_entry(key, value, ttl_s)
        self._store.main.write(kv.put, key, value, ttl_s)

    def delete_many(self, keys: Sequence[str]) -> None:
        """Delete `keys`."""
        self._check_open()
        if keys:
            self._store.main.write(kv.delete_many, keys)

    def scan(self, prefix: str) -> Iterator[str]:
        """Yield the keys that start with `prefix`, in order, reading them in batches."""
        last: str | None = None
        while True:
            self._check_open()
            keys = self._store.main.read(kv.scan_after, prefix, last)
            yield from keys
            if len(keys) < kv.SCAN_MAX:
                return
            last = keys[-1]

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """Set `key` unless it exists, and return whether it was set."""
        self._check_open()
        check_entry(key, value, ttl_s)
        return self._store.main.write(kv.compare_and_set, key, None, value, ttl_s)

    def set_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> None:
        """Set the value and lifetime of each key, in one transaction."""
        self._check_open()
        check_entries(entries, ttl_s)
        self._store.main.write(kv.put_many, entries, ttl_s)

    def add_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> Sequence[bool]:
        """Set each key that does not exist, in one transaction, and return whether each one was set."""
        self._check_open()
        check_entries(entries, ttl_s)
        return self._store.main.write(kv.add_many, entries, ttl_s)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """Add `by` to the counter at `key` and return the new value. Only the first increment sets the lifetime."""
        self._check_open()
        check_key(key)
        check_ttl(key, ttl_s)
        return self._store.main.write(kv.incr, key, by, ttl_s)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """Set `key` to `new` if its value is `old`, and return whether it was. None means a missing key."""
        self._check_open()
        check_swap(key, new, ttl_s)
        return self._store.main.write(kv.compare_and_set, key, old, new, ttl_s)

    def watch(self) -> ResultWatch:
        """Return a new watch, a long-lived wait for many results."""
        self._check_open()
        return self._store.result_listener.watch(self._store.oid)
