"""Results in Redis, in Celery's layout: ``redis://``, ``rediss://``, ``redis+socket://``, ``sentinel://`` and the like."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from celeriac.model.errors import BackendUnavailable
from celeriac.model.facts import BackendFacts
from celeriac.model.joining import Header, Part, Whole
from celeriac.model.message import Record
from celeriac.model.watch import Watch
from celeriac.stores.mailbox_watch import MailboxWatch
from celeriac.stores.redis_backend import result_store
from celeriac.stores.redis_results import RecordLayout


class RedisBackend:
    """Backend, Waiter, KvAtomic and Joins at one Redis server. Options: those of Celery's transport, and
    ``connect_timeout_s``, ``timeout_s``."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        layout = RecordLayout.of(url, options)
        self._store = result_store(layout)
        self._is_open = False
        self._facts = BackendFacts(
            name="redis",
            shared=True,
            durability="process",
            expires=True,
            pushes=True,
            store_id=layout.store_id,
        )

    @property
    def facts(self) -> BackendFacts:
        """What this backend can do."""
        return self._facts

    @property
    def address(self) -> str:
        """Empty: a record reaches whoever waits for it, and names nobody."""
        return ""

    def open(self) -> None:
        """Connect. Idempotent."""
        if not self._is_open:
            self._store.open(id(self))
            self._is_open = True

    def close(self) -> None:
        """Close connections; who waits gets BackendUnavailable. Idempotent."""
        if self._is_open:
            self._is_open = False
            self._store.close(id(self))

    def _check_open(self) -> None:
        if not self._is_open:
            raise BackendUnavailable("the Redis backend is closed; call open() first")

    def write(self, records: Sequence[Record]) -> None:
        """Store records; the last of an id wins, but nothing replaces a SUCCESS. Who waits is told."""
        self._check_open()
        self._store.results.write(records)

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """The records of `ids` in that order; None for unknown or expired ones."""
        self._check_open()
        return self._store.results.read(ids)

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records; unknown ids are ignored."""
        self._check_open()
        self._store.results.forget(ids)

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until one of `ids` has a record (with `final`: its last one); empty after about `wait_s`."""
        self._check_open()
        return self._store.wait(ids, wait_s, final)

    def watch(self) -> Watch:
        """A standing wait for many records."""
        self._check_open()
        return MailboxWatch(self._store.mailbox)

    def expect(self, headers: Sequence[Header]) -> None:
        """Note how many parts each of these chords has."""
        self._check_open()
        self._store.joins.expect(headers)

    def enlarge(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """One more part, this task, belongs to the chord."""
        self._check_open()
        self._store.joins.enlarge(group_id, task_id, expires_s)

    def join(self, part: Part) -> Whole | None:
        """Count a part of a chord; all of them for who has told the last one."""
        self._check_open()
        return self._store.joins.join(part)

    # ---------------------------------------------------------------- KvAtomic

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """The values in the order of `keys`; None for absent ones."""
        self._check_open()
        return self._store.kv.get_many(keys)

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """Give `key` this value and this lifetime, whatever it had."""
        self._check_open()
        self._store.kv.set(key, value, ttl_s)

    def delete_many(self, keys: Sequence[str]) -> None:
        """Make `keys` absent."""
        self._check_open()
        self._store.kv.delete_many(keys)

    def scan(self, prefix: str) -> Iterator[str]:
        """Each present key that begins with `prefix`, read in pieces."""
        self._check_open()
        return self._store.kv.scan(prefix)

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """Set `key` if it is absent; whether it was."""
        self._check_open()
        return self._store.kv.add_if_absent(key, value, ttl_s)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """Add `by` to the number at `key` and return the sum; the lifetime is that of the first addition."""
        self._check_open()
        return self._store.kv.incr(key, by, ttl_s)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """Replace exactly `old` (None: absent) by `new` (None: absent); whether that was its value."""
        self._check_open()
        return self._store.kv.compare_and_set(key, old, new, ttl_s)
