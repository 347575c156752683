"""The Redis result backend, compatible with Celery's key layout.

It handles ``redis://``, ``rediss://``, ``redis+socket://``, ``sentinel://`` and related URLs. Backends with the same
settings share their connections within a process.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.base.listener import MailboxWatch, ResultMailbox
from celeriac.adapters.redis.chords import RedisChordStore
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.diagnostics import fetch_notices
from celeriac.adapters.redis.kv import RedisKv
from celeriac.adapters.redis.listener import RedisResultListener
from celeriac.adapters.redis.results import RecordLayout, RedisResults
from celeriac.adapters.redis.sorted_keys import RedisSortedKeys
from celeriac.model.chords import ChordFailures, ChordHeader, CompletedHeader, HeaderResult
from celeriac.model.errors import BackendUnavailable
from celeriac.model.facts import BackendFacts
from celeriac.model.message import Record
from celeriac.model.ports import KeyRange, ResultWatch
from celeriac.model.ports._facade import _FacadeStateBackend
from celeriac.model.states import READY_STATES


class RedisResultStore:
    """The connections and components that all backends with the same layout share in a process.

    It is separate from `RedisBackend` because each backend opens and closes independently, while the connections stay
    open until the last one closes. Obtain it from `result_store`.
    """

    def __init__(self, layout: RecordLayout) -> None:
        self.layout = layout
        self.shared = SharedRedisConnection(layout.address, "celeriac-backend")
        self.results = RedisResults(self.shared, layout)
        self.kv = RedisKv(self.shared, layout.prefix)
        self.sorted_keys = RedisSortedKeys(self.shared, layout.prefix)
        self.mailbox = ResultMailbox(lambda wanted, on_record: RedisResultListener(layout, wanted, on_record))
        self.chord_store = RedisChordStore(self.shared, layout, layout.ordered_chords)
        self._users: set[int] = set()

    def open(self, user: int) -> None:
        """Connect and register `user`. Raises `StoreUnavailable` or `StoreMisconfigured`."""
        self.shared.open()
        self.mailbox.open()
        self._users.add(user)

    def close(self, user: int) -> None:
        """Unregister `user`, and close the connections if it was the last one."""
        self._users.discard(user)
        if not self._users:
            self.mailbox.close()
            self.shared.close()


_stores: weakref.WeakValueDictionary[RecordLayout, RedisResultStore] = weakref.WeakValueDictionary()
_lock = threading.Lock()


def result_store(layout: RecordLayout) -> RedisResultStore:
    """Return this process's store for a layout, creating it if necessary."""
    with _lock:
        store = _stores.get(layout)
        if store is None:
            store = _stores[layout] = RedisResultStore(layout)
            # Close the connections explicitly if the store is garbage collected without having been closed.
            weakref.finalize(store, _close_connections, store.shared, store.mailbox)
        return store


def _close_connections(shared: SharedRedisConnection, mailbox: ResultMailbox[RedisResultListener]) -> None:
    with suppress(*STORE_ERRORS):
        mailbox.close()
        shared.close()


class RedisBackend(_FacadeStateBackend):
    """A result backend on one Redis server. Implements `Backend`, `SupportsWait`, `AtomicKvStore`, `SortedStore` and `ChordStore`.

    Args:
        url: The backend URL.
        options: Celery's transport options, plus ``connect_timeout_s`` and ``timeout_s``.
    """

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        layout = RecordLayout.of(url, options)
        self._store = result_store(layout)
        self._is_open = False
        self._facts = BackendFacts(
            name="redis",
            is_default_state=True,
            shared=True,
            durability="process",
            expires=True,
            pushes=True,
            store_id=layout.store_id,
        )

    @property
    def facts(self) -> BackendFacts:
        """The capabilities of this backend."""
        return self._facts

    @property
    def address(self) -> str:
        """The reply address. Always empty, because any client can read a record."""
        return ""

    def open(self) -> None:
        """Connect. Idempotent."""
        if not self._is_open:
            self._store.open(id(self))
            self._is_open = True

    def close(self) -> None:
        """Close the connections and make waiters raise `BackendUnavailable`. Idempotent."""
        if self._is_open:
            self._is_open = False
            self._store.close(id(self))

    def notices(self) -> Sequence[str]:
        """Return warnings about the ways in which the server can lose results."""
        self._check_open()
        return fetch_notices(self._store.shared, has_tasks=False)

    def _check_open(self) -> None:
        if not self._is_open:
            raise BackendUnavailable("the Redis backend is closed; call open() first")

    def write(self, records: Sequence[Record]) -> None:
        """Store records and notify waiters. The last record of an id wins, but a SUCCESS is never replaced."""
        self._check_open()
        self._store.results.write(records)

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the records of `ids` in order, with None for unknown or expired ones."""
        self._check_open()
        return self._store.results.read(ids)

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records; unknown ids are ignored."""
        self._check_open()
        self._store.results.forget(ids)

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Return the records of `ids` as soon as there is one, or none after about `wait_s`.

        With `final`, only records in a ready state count.
        """
        self._check_open()
        if wait_s > 0:
            return self._store.mailbox.wait(ids, wait_s, final)
        found = [record for record in self._store.results.read(ids) if record is not None]
        return [record for record in found if record.state in READY_STATES] if final else found

    def watch(self) -> ResultWatch:
        """Create a long-lived wait for many records."""
        self._check_open()
        return MailboxWatch(self._store.mailbox)

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the header size of each chord."""
        self._check_open()
        self._store.chord_store.register_chords(headers)

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Add one task to a chord's header. Idempotent per task."""
        self._check_open()
        self._store.chord_store.add_header_task(group_id, task_id, expires_s)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Record one header result. Return all results if it completed the chord, otherwise None."""
        self._check_open()
        return self._store.chord_store.add_result(part)

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for these failed tasks, and return its earlier state."""
        self._check_open()
        return self._store.chord_store.withdraw_failures(group_id, tasks, dry_run)

    def add_results(self, parts: Sequence[HeaderResult]) -> Sequence[str]:
        """Record header results of one chord. Return the ids of those that would complete it, without recording them."""
        self._check_open()
        return self._store.chord_store.add_results(parts)

    # ---------------------------------------------------------------- SortedStore

    def write_sorted(self, entries: Mapping[bytes, bytes], delete: Sequence[bytes] = ()) -> None:
        """Add or replace `entries` and delete the keys in `delete`, in one transaction."""
        self._check_open()
        self._store.sorted_keys.write(entries, delete)

    def read_sorted(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        self._check_open()
        return self._store.sorted_keys.read(keys)

    def scan_sorted(self, span: KeyRange, limit: int, reverse: bool = False) -> Sequence[bytes]:
        """Return up to `limit` keys from the start of a range or, with `reverse`, from its end."""
        self._check_open()
        return self._store.sorted_keys.scan(span, limit, reverse)

    # ---------------------------------------------------------------- AtomicKvStore

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """Return the values of `keys` in order, with None for missing ones."""
        self._check_open()
        return self._store.kv.get_many(keys)

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """Set the value and lifetime of `key`, replacing any previous ones."""
        self._check_open()
        self._store.kv.set(key, value, ttl_s)

    def delete_many(self, keys: Sequence[str]) -> None:
        """Delete `keys`."""
        self._check_open()
        self._store.kv.delete_many(keys)

    def scan(self, prefix: str) -> Iterator[str]:
        """Yield each key that starts with `prefix`, reading in chunks."""
        self._check_open()
        return self._store.kv.scan(prefix)

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """Set `key` only if it does not exist, and return whether it was set."""
        self._check_open()
        return self._store.kv.add_if_absent(key, value, ttl_s)

    def set_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> None:
        """Set the value and lifetime of each key, in one round trip."""
        self._check_open()
        self._store.kv.set_many(entries, ttl_s)

    def add_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> Sequence[bool]:
        """Set each key that does not exist, and return whether each one was set."""
        self._check_open()
        return self._store.kv.add_many(entries, ttl_s)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """Add `by` to the integer at `key` and return the sum. `ttl_s` applies only when the key is created."""
        self._check_open()
        return self._store.kv.incr(key, by, ttl_s)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """Set `key` to `new` if its value is `old`, and return whether it was. None means that the key is absent."""
        self._check_open()
        return self._store.kv.compare_and_set(key, old, new, ttl_s)
