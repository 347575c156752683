"""Key-value storage in a SQLite store. Each function that takes `conn` is the body of a transaction.

Each expiry time is stored twice. The time on the monotonic clock is not affected when the system's clock is set, but is
valid only until a reboot, so it is stored with the machine's boot id. After a reboot, the time on the wall clock
applies.

Expired keys are hidden immediately. Writers remove a few with each write, because a file that is only a result store
has no node to sweep it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence

from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.model.ports.stores import Swap
from celeriac.adapters.base.kv import add_to_counter, check_entries, check_entry, check_key, check_swap, check_ttl
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.durability import is_flushed_key
from celeriac.adapters.sqlite.leases import BOOT_ID
from celeriac.adapters.sqlite.store import StoreHandle

# Each write removes more expired rows than it can add, so that they never accumulate.
REMOVE_WITH_EACH_WRITE = 4
# A scan reads this many keys per transaction.
_SCAN_MAX = 500
# SQL expressions for whether a row has not expired, and for the seconds that it has left. `clocks` gives the
# parameters.
ALIVE = "(expires_at is null or case when boot_id=:boot then expires_monotonic>:mono else expires_at>:wall end)"
LEFT_S = "case when boot_id=:boot then expires_monotonic-:mono else expires_at-:wall end"
_GET = f"select value from kv where key=:key and {ALIVE}"  # noqa: S608 - our own text, here and below
_GET_MANY = f"select key, value from kv where key in (select value from json_each(:keys)) and {ALIVE}"  # noqa: S608
_PUT = (
    "insert or replace into kv(key, value, expires_at, expires_monotonic, boot_id) "
    "values(:key, :value, :wall + :ttl, :mono + :ttl, case when :ttl is not null then :boot end)"
)
_SCAN = f"select key from kv where key>=:low and key<:high and {ALIVE} order by key limit {_SCAN_MAX}"  # noqa: S608
_DELETE_EXPIRED = (
    "delete from kv where key in "  # noqa: S608
    f"(select key from kv where expires_at<=:wall order by expires_at limit {REMOVE_WITH_EACH_WRITE}) and not {ALIVE}"
)
# SQLite's JSON functions truncate a string at this character, so `get_many` reads a key that has it separately.
_NUL = "\0"
_LAST = "\U0010ffff"  # the largest character

Clocks = dict[str, object]
"""The named parameters of statements that check expiry."""


class SqliteKv(AtomicKvStore):
    """The keys and values of a SQLite store."""

    def __init__(self, handle: StoreHandle) -> None:
        self._handle = handle

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        connection = self._handle.connection()
        return connection.read(get_many, keys) if keys else []

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """Set the value and lifetime of `key`, replacing any existing ones."""
        check_entry(key, value, ttl_s)
        self._handle.connection().write(put, key, value, ttl_s)
        self._flush_for([key])

    def set_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> None:
        """Set the value and lifetime of each key, in one transaction."""
        check_entries(entries, ttl_s)
        self._handle.connection().write(_put_many, entries, ttl_s)
        self._flush_for(key for key, _ in entries)

    def delete_many(self, keys: Sequence[str]) -> None:
        """Delete `keys`."""
        connection = self._handle.connection()
        if keys:
            connection.write(delete_many, keys)
            self._flush_for(keys)

    def scan(self, prefix: str) -> Iterator[str]:
        """Yield the keys that start with `prefix`, in order, reading them in batches."""
        last: str | None = None
        while True:
            keys = self._handle.connection().read(_scan_after, prefix, last)
            yield from keys
            if len(keys) < _SCAN_MAX:
                return
            last = keys[-1]

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """Set `key` unless it exists, and return whether it was set."""
        check_entry(key, value, ttl_s)
        is_set = self._handle.connection().write(_compare_and_set, key, None, value, ttl_s)
        if is_set:
            self._flush_for([key])
        return is_set

    def add_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> Sequence[bool]:
        """Set each key that does not exist, in one transaction, and return whether each one was set."""
        check_entries(entries, ttl_s)
        were_set = self._handle.connection().write(_add_many, entries, ttl_s)
        self._flush_for(key for key, _ in entries)
        return were_set

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """Add `by` to the counter at `key` and return the new value. Only the first increment sets the lifetime."""
        check_key(key)
        check_ttl(key, ttl_s)
        return self._handle.connection().write(_incr, key, by, ttl_s)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """Set `key` to `new` if its value is `old`, and return whether it was. None means a missing key."""
        check_swap(key, new, ttl_s)
        is_set = self._handle.connection().write(_compare_and_set, key, old, new, ttl_s)
        if is_set:
            self._flush_for([key])
        return is_set

    def swap_many(self, swaps: Sequence[Swap]) -> Sequence[bool]:
        """Change each key that has its old value, in one transaction, and return whether each one was changed."""
        for swap in swaps:
            check_swap(swap.key, swap.new, swap.ttl_s)

        were_set = self._handle.connection().write(_swap_many, swaps) if swaps else []
        self._flush_for(swap.key for swap, is_set in zip(swaps, were_set, strict=True) if is_set)
        return were_set

    def confirm(self, key: str, value: bytes | None) -> bool:
        """Flush a value that was read, because others can see it before its writer has flushed it."""
        del value
        self._flush_for([key])
        return True

    def _flush_for(self, keys: Iterable[str]) -> None:
        """Flush the log if one of these keys has to survive a power cut."""
        if any(map(is_flushed_key, keys)):
            self._handle.flush()


def clocks(conn: ClockedConnection) -> Clocks:
    """Return the current times as the parameters of `ALIVE`."""
    return {"boot": BOOT_ID, "mono": conn.clock.monotonic(), "wall": conn.clock.wall()}


def get_many(conn: ClockedConnection, keys: Sequence[str]) -> list[bytes | None]:
    """Return the values in the order of `keys`, with None for missing keys."""
    now = clocks(conn)
    if len(keys) == 1:
        return [_get(conn, keys[0], now)]
    rows = conn.execute(_GET_MANY, {**now, "keys": json.dumps(list(keys))}).fetchall()
    found: dict[str, bytes] = dict(rows)
    return [_get(conn, key, now) if _NUL in key else found.get(key) for key in keys]


def _get(conn: ClockedConnection, key: str, now: Clocks) -> bytes | None:
    row = conn.execute(_GET, {**now, "key": key}).fetchone()
    return None if row is None else row[0]


def put(conn: ClockedConnection, key: str, value: bytes, ttl_s: float | None) -> None:
    """Set the value and lifetime of `key`."""
    _put(conn, key, value, ttl_s, clocks(conn))


def _put(conn: ClockedConnection, key: str, value: bytes, ttl_s: float | None, now: Clocks) -> None:
    conn.execute(_PUT, {**now, "key": key, "value": value, "ttl": ttl_s})
    conn.execute(_DELETE_EXPIRED, now)


def _put_many(conn: ClockedConnection, entries: Iterable[tuple[str, bytes]], ttl_s: float) -> None:
    for key, value in entries:
        put(conn, key, value, ttl_s)


def _add_many(conn: ClockedConnection, entries: Iterable[tuple[str, bytes]], ttl_s: float) -> list[bool]:
    return [_compare_and_set(conn, key, None, value, ttl_s) for key, value in entries]


def delete_many(conn: ClockedConnection, keys: Iterable[str]) -> None:
    """Delete `keys`."""
    conn.executemany("delete from kv where key=?", [(key,) for key in keys])


def _scan_after(conn: ClockedConnection, prefix: str, last: str | None) -> list[str]:
    """Return up to _SCAN_MAX unexpired keys that start with `prefix` and sort after `last`, in order."""
    # The smallest string greater than `last` is `last` followed by the smallest character.
    low = prefix if last is None else last + _NUL
    rows = conn.execute(_SCAN, {**clocks(conn), "low": low, "high": _above(prefix)}).fetchall()
    return [key for (key,) in rows]


def _above(prefix: str) -> str | bytes:
    """Return the smallest value greater than every string that starts with `prefix`. Blobs sort after all text."""
    stem = prefix.rstrip(_LAST)
    if not stem:
        return b""
    code = ord(stem[-1]) + 1
    if code == 0xD800:  # skip the surrogate range
        code = 0xE000
    return stem[:-1] + chr(code)


def _incr(conn: ClockedConnection, key: str, by: int, ttl_s: float | None) -> int:
    now = clocks(conn)
    value = _get(conn, key, now)
    total = add_to_counter(key, value, by)
    if value is None:
        _put(conn, key, b"%d" % total, ttl_s, now)
    else:
        conn.execute("update kv set value=? where key=?", (b"%d" % total, key))
    return total


def _swap_many(conn: ClockedConnection, swaps: Sequence[Swap]) -> list[bool]:
    return [_compare_and_set(conn, *swap) for swap in swaps]


def _compare_and_set(
    conn: ClockedConnection, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None
) -> bool:
    now = clocks(conn)
    if _get(conn, key, now) != old:
        return False
    if new is None:
        conn.execute("delete from kv where key=?", (key,))
    else:
        _put(conn, key, new, ttl_s, now)
    return True
