"""In-process key-value storage with expiry, under the lock of the memory store."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence

from celeriac.adapters.base.kv import add_to_counter, check_entry, check_key, check_swap, check_ttl
from celeriac.model.ports import Clock

# Every method hides expired keys, so removing them can wait until the cost per write is small.
_SWEEP_EACH_WRITES = 1000


class MemoryKv:
    """An implementation of `AtomicKvStore` on a dictionary."""

    def __init__(self, lock: threading.RLock, clock: Clock) -> None:
        self._lock = lock
        self._clock = clock
        self._entries: dict[str, tuple[bytes, float | None]] = {}
        self._writes_until_sweep = _SWEEP_EACH_WRITES

    def get_many(self, keys: Sequence[str]) -> list[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        with self._lock:
            now = self._clock.monotonic()
            return [self._value(key, now) for key in keys]

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """Set the value and lifetime of `key`."""
        check_entry(key, value, ttl_s)
        with self._lock:
            self._put(key, value, ttl_s, self._clock.monotonic())

    def delete_many(self, keys: Sequence[str]) -> None:
        """Delete `keys`."""
        with self._lock:
            for key in keys:
                self._entries.pop(key, None)

    def scan(self, prefix: str) -> Iterator[str]:
        """Return an iterator over a snapshot of the keys that start with `prefix`."""
        with self._lock:
            now = self._clock.monotonic()
            found = [key for key in self._entries if key.startswith(prefix)]
            return iter([key for key in found if self._value(key, now) is not None])

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """Set `key` unless it exists, and return whether it was set."""
        check_entry(key, value, ttl_s)
        return self._swap(key, None, value, ttl_s)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """Add `by` to the counter at `key` and return the new value. Only the first increment sets the lifetime."""
        check_key(key)
        check_ttl(key, ttl_s)
        with self._lock:
            now = self._clock.monotonic()
            value = self._value(key, now)
            total = add_to_counter(key, value, by)
            if value is None:
                self._put(key, b"%d" % total, ttl_s, now)
            else:
                self._entries[key] = (b"%d" % total, self._entries[key][1])
            return total

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """Set `key` to `new` if its value is `old`, and return whether it was. None means a missing key."""
        check_swap(key, new, ttl_s)
        return self._swap(key, old, new, ttl_s)

    def _swap(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        with self._lock:
            now = self._clock.monotonic()
            if self._value(key, now) != old:
                return False
            if new is None:
                self._entries.pop(key, None)
            else:
                self._put(key, new, ttl_s, now)
            return True

    def _value(self, key: str, now: float) -> bytes | None:
        entry = self._entries.get(key)
        if entry is None:
            return None
        value, until = entry
        if until is not None and until <= now:
            del self._entries[key]
            return None
        return value

    def _put(self, key: str, value: bytes, ttl_s: float | None, now: float) -> None:
        self._entries[key] = (value, None if ttl_s is None else now + ttl_s)
        self._writes_until_sweep -= 1
        if self._writes_until_sweep <= 0:
            for other in [other for other, (_, until) in self._entries.items() if until is not None and until <= now]:
                del self._entries[other]
            # The interval grows with the number of keys, which keeps the amortized cost constant.
            self._writes_until_sweep = max(_SWEEP_EACH_WRITES, len(self._entries))
