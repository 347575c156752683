"""Result backends on key-value stores, with Celery's keys and values.

Results are stored as ``celery-task-meta-ID`` and groups as ``celery-taskset-meta-ID``. The keys of the part `kv`, which
hold chords and the state of brokers, start with ``celeriac-kv-``. Their values start with the expiry
time, so that they expire precisely on any store. That time is read from the clocks of the clients.
"""
# ruff: noqa: SLF001 - the part `kv` calls the hooks of its backend

from __future__ import annotations

import json
import math
import random
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from celeriac._core.model.message import Record
from celeriac._core.model.ports import AtomicKvStore, Backend, ChordStore, KvStore, StateBackend
from celeriac._core.model.states import FAILURE, READY_STATES, SUCCESS
from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.wire.records import SAVED_GROUP
from celeriac._core.wire.result_formats import JSON_ONLY, ResultFormats
from celeriac.adapters.base.adapter import BaseAdapter
from celeriac.adapters.base.errors import StoreRejected, StoreUnavailable
from celeriac.adapters.base.kv import add_to_counter, check_entry, check_key, check_swap, check_ttl
from celeriac.adapters.base.kv_chords import CountedChords, PolledChords, rejection
from celeriac.adapters.base.records import TASK_KEY, key_prefix, record_of, value_of

KV_PREFIX = "celeriac-kv-"
_NAME_CHARS_MAX = 180
"""With its prefixes, a key of this length fits in a file name and in a memcached key."""
_SWAPS_MAX = 200
_SWAP_PAUSE_S_MAX = 0.05


class Stored(NamedTuple):
    """A value as the store returns it."""

    value: bytes
    version: Any = None
    """What `AtomicKeyValueBackend._set_if` needs to detect a change, such as an ETag or a revision.

    The `_get` of such a backend must set it, because `_set_if` takes None to mean that the key is absent.
    """
    expires_at: float | None = None
    """The expiry in POSIX seconds, from a store that does not hide expired values itself."""


class KeyValueBackend(BaseAdapter, Backend):
    """A result backend on a store without a conditional write. It has the parts `kv` and `chords`.

    A subclass sets `facts` and implements `_connect`, `_get`, `_set` and `_delete`. Prefer `AtomicKeyValueBackend`:
    here a write that races with a SUCCESS can replace it, and chords are polled.
    """

    chords: ChordStore
    kv: KvStore

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        self.prefix = key_prefix(str(options.get("global_keyprefix") or ""))
        """The start of every key, from ``global_keyprefix``."""
        self.formats: ResultFormats = options.get("result_formats", JSON_ONLY)
        self.kv = ExpiringKvStore(self)
        self.chords = PolledChords(self.kv, self.formats)

    # ---------------------------------------------------------------- hooks

    def _get(self, key: str) -> Stored | None:
        """Return the current value of a key, or None. The read must reflect every completed write."""
        raise NotImplementedError

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        """Return the values in the order of `keys`, of which there may be thousands. Versions are not needed."""
        return [self._get(key) for key in keys]

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """Store any bytes for at least `ttl_s` seconds, or without expiry for None."""
        raise NotImplementedError

    def _delete(self, key: str) -> None:
        """Delete a key, if it exists."""
        raise NotImplementedError

    def _keys(self, prefix: str) -> Iterable[str]:
        """List the keys with a prefix. Only needed if the store does not delete expired values itself."""
        raise NotImplementedError(f"{self.facts.name} cannot list its keys")

    def _escape(self, name: str) -> str:
        """Return a task id or `KvStore` key as printable ASCII without spaces and slashes, and of a limited length."""
        escaped = quote(name, safe=":@+=,", errors="surrogatepass")
        if len(escaped) <= _NAME_CHARS_MAX:
            return escaped
        return f"{escaped[: _NAME_CHARS_MAX - 65]}!{sha256(escaped.encode()).hexdigest()}"

    # ---------------------------------------------------------------- Backend

    def write(self, records: Sequence[Record]) -> None:
        """Store records. The last record of an id wins, but a SUCCESS is never replaced.

        Raises:
            StoreRejected: A record is too large. If it is a final one, the task is recorded as failed for that reason.
        """
        for record in records:
            try:
                self._write(record)
            except StoreRejected as exc:
                if record.state in READY_STATES and not record.id.startswith(SAVED_GROUP):
                    meta = {"status": FAILURE, "result": rejection(str(exc)), "traceback": None, "task_id": record.id}
                    self._write(Record(record.id, FAILURE, json.dumps(meta).encode(), record.expires_s))
                raise

    def _write(self, record: Record) -> None:
        key = self._record_key(record.id)
        value = value_of(record, self.formats)
        self._check_size(f"the result of {record.id}", value)

        def unless_succeeded(old: Stored | None) -> tuple[bytes, float | None] | None:
            found = self._record(record.id, old)
            is_final = found is not None and found.state == SUCCESS and not record.id.startswith(SAVED_GROUP)
            return None if is_final else (value, record.expires_s)

        self._update(key, unless_succeeded, probably_absent=True)

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the records in the order of `ids`, with None for unknown or expired ones."""
        with self._calling():
            found = self._get_many([self._record_key(task_id) for task_id in ids]) if ids else ()
        return [self._record(task_id, stored) for task_id, stored in zip(ids, found, strict=True)]

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records; unknown ids are ignored."""
        with self._calling():
            for task_id in ids:
                self._delete(self._record_key(task_id))

    def cleanup(self) -> None:
        """Delete expired values, unless the store does that itself. ``celery.backend_cleanup`` calls this."""
        # An adapter need not override `_keys` if its store deletes expired values itself.
        if type(self)._keys is KeyValueBackend._keys:
            return
        with self._calling():
            # "celer" is the common start of the keys "celery-..." and "celeriac-kv-...".
            for key in self._keys(f"{self.prefix}celer"):
                name = key.removeprefix(self.prefix)
                stored = self._get(key) if name.startswith((TASK_KEY, SAVED_GROUP, KV_PREFIX)) else None
                if stored is not None and _is_expired(_unwrap(stored) if name.startswith(KV_PREFIX) else stored):
                    self._delete(key)

    def _record_key(self, task_id: str) -> str:
        kind_prefix = "" if task_id.startswith(SAVED_GROUP) else TASK_KEY
        return f"{self.prefix}{kind_prefix}{self._escape(task_id)}"

    def _record(self, task_id: str, stored: Stored | None) -> Record | None:
        return None if stored is None or _is_expired(stored) else record_of(task_id, stored.value, self.formats)

    def _check_size(self, what: str, value: bytes) -> None:
        limit = self.facts.value_bytes_max
        if limit is not None and len(value) > limit:
            raise StoreRejected(
                f"{what} has {len(value):,} bytes, and {self.facts.name} stores at most {limit:,}; "
                "store the data elsewhere and pass a reference"
            )

    def _update(
        self, key: str, change: Callable[[Stored | None], tuple[bytes, float | None] | None], probably_absent: bool
    ) -> bool:
        """Store the value and lifetime that `change` returns for the current value. Return False if it returns None."""
        with self._calling():
            new = change(self._get(key))
            if new is not None:
                self._set(key, *new)
        return new is not None


class AtomicKeyValueBackend(KeyValueBackend, StateBackend):
    """A result backend on a store with a conditional write, `_set_if`.

    A SUCCESS is final under any race, chords are counted, and the store can be a ``state_backend``.
    """

    kv: AtomicKvStore

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        self.kv = AtomicExpiringKvStore(self)
        self.chords = CountedChords(self.kv, self._saved_group)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        """Like `_set`, but only if the key still has `version`, or is absent for None. Return whether it was set."""
        raise NotImplementedError

    def _update(
        self, key: str, change: Callable[[Stored | None], tuple[bytes, float | None] | None], probably_absent: bool
    ) -> bool:
        """Update a key with a conditional write, and repeat that while other writers get in between.

        With `probably_absent`, the first attempt saves the read and assumes that the key does not exist. If that is
        wrong, its write fails, and the second attempt follows without a pause.
        """
        with self._calling():
            for attempt in range(_SWAPS_MAX):
                old = None if probably_absent and not attempt else self._get(key)
                new = change(old)
                if new is None:
                    return False
                if self._set_if(key, *new, None if old is None else old.version):
                    return True
                if attempt:
                    time.sleep(random.uniform(0, min(_SWAP_PAUSE_S_MAX, attempt / 1000)))
        raise mark_unknown(StoreUnavailable(f"{key} was not written: its condition failed {_SWAPS_MAX} times"))

    def _saved_group(self, group_id: str) -> bytes | None:
        (record,) = self.read([SAVED_GROUP + group_id])
        return None if record is None else record.payload


class ExpiringKvStore(KvStore):
    """The part `kv` of a `KeyValueBackend`. Each stored value starts with its expiry time."""

    def __init__(self, backend: KeyValueBackend) -> None:
        self._backend = backend

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        with self._backend._calling():
            found = self._backend._get_many([self._stored_key(key) for key in keys]) if keys else ()
        return [_live_value(stored) for stored in found]

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """Set the value and lifetime of `key`, replacing any existing ones."""
        check_entry(key, value, ttl_s)
        with self._backend._calling():
            self._backend._set(self._stored_key(key), *self._wrap(key, value, ttl_s))

    def delete_many(self, keys: Sequence[str]) -> None:
        """Delete `keys`."""
        with self._backend._calling():
            for key in keys:
                self._backend._delete(self._stored_key(key))

    def scan(self, prefix: str) -> Iterator[str]:
        """Iterate over the keys that start with `prefix`. Raises NotImplementedError if the store cannot list keys."""
        start = self._backend.prefix + KV_PREFIX
        with self._backend._calling():
            keys = [
                unquote(key.removeprefix(start)) for key in self._backend._keys(start + self._backend._escape(prefix))
            ]
        return (key for key, value in zip(keys, self.get_many(keys), strict=True) if value is not None)

    def _stored_key(self, key: str) -> str:
        check_key(key)
        return f"{self._backend.prefix}{KV_PREFIX}{self._backend._escape(key)}"

    def _wrap(self, key: str, value: bytes, ttl_s: float | None) -> tuple[bytes, float | None]:
        """Return the bytes and the lifetime to store for a value. The bytes begin with the expiry: ``1767225600.500 text``."""
        expires_at = math.inf if ttl_s is None else time.time() + ttl_s
        wrapped = b"%.3f %b" % (expires_at, value)
        self._backend._check_size(f"the value of {key!r}", wrapped)
        lifetime_s = None if ttl_s == math.inf else ttl_s
        return wrapped, lifetime_s


class AtomicExpiringKvStore(ExpiringKvStore, AtomicKvStore):
    """The part `kv` of an `AtomicKeyValueBackend`. Each operation is a conditional write, repeated after a conflict."""

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """Set `key` unless it exists, and return whether it was set."""
        check_entry(key, value, ttl_s)
        return self.compare_and_set(key, None, value, ttl_s)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """Set `key` to `new` if its value is `old`, and return whether it was. None means a missing key."""
        check_swap(key, new, ttl_s)

        def swap(stored: Stored | None) -> tuple[bytes, float | None] | None:
            if _live_value(stored) != old:
                return None
            # Few stores have a conditional delete. The key is instead set to an empty value with the expiry time 0,
            # which reads as missing, and which the store has to keep for only a second.
            return (b"0 ", 1.0) if new is None else self._wrap(key, new, ttl_s)

        return self._backend._update(self._stored_key(key), swap, probably_absent=old is None)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """Add `by` to the counter at `key` and return the new value. Only the first increment sets the lifetime."""
        check_ttl(key, ttl_s)
        total = 0

        def add(stored: Stored | None) -> tuple[bytes, float | None]:
            nonlocal total
            value = _live_value(stored)
            life_s = ttl_s
            total = add_to_counter(key, value, by)
            if stored is not None and value is not None:
                # The counter exists, so it keeps the lifetime that it has left.
                life_s = max(0.001, (_unwrap(stored).expires_at or math.inf) - time.time())
            return self._wrap(key, b"%d" % total, life_s)

        self._backend._update(self._stored_key(key), add, probably_absent=False)
        return total


def _is_expired(stored: Stored) -> bool:
    return stored.expires_at is not None and stored.expires_at <= time.time()


def _unwrap(stored: Stored) -> Stored:
    """Split a `KvStore` value into its content and its expiry. A damaged value counts as expired."""
    expiry, _, value = stored.value.partition(b" ")
    try:
        return Stored(value, stored.version, float(expiry))
    except ValueError:
        return Stored(value, stored.version, 0.0)


def _live_value(stored: Stored | None) -> bytes | None:
    if stored is None:
        return None
    unwrapped = _unwrap(stored)
    return None if _is_expired(unwrapped) else unwrapped.value
