"""Validation shared by all key-value stores, so that an invalid call fails the same way in each."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from celeriac.adapters.base.errors import StoreRejected

_NUMBER = re.compile(rb"-?[0-9]{1,19}")
_INT64_MAX = (1 << 63) - 1


def check_key(key: Any) -> None:
    """Raise StoreRejected unless `key` is a non-empty string that can be encoded as UTF-8."""
    if not isinstance(key, str) or not key:
        raise StoreRejected(f"key={key!r} is not a valid key; use a non-empty string")
    if not key.isascii():
        try:
            key.encode()
        except UnicodeEncodeError:
            raise StoreRejected(f"key={key!r} contains a lone surrogate; use text that is valid in UTF-8") from None


def check_entry(key: Any, value: Any, ttl_s: float | None) -> None:
    """Raise StoreRejected, naming the argument, if the key, value or lifetime is invalid."""
    check_key(key)
    if not isinstance(value, bytes):
        raise StoreRejected(f"the value of {key!r} is {type(value).__name__}; encode it to bytes")
    check_ttl(key, ttl_s)


def check_entries(entries: Iterable[tuple[str, bytes]], ttl_s: float) -> None:
    """Check each (key, value) entry as `check_entry` does."""
    for key, value in entries:
        check_entry(key, value, ttl_s)


def check_swap(key: Any, new: Any, ttl_s: float | None) -> None:
    """Like `check_entry`, but also accept None as the value, which means a missing key."""
    check_entry(key, b"" if new is None else new, ttl_s)


def check_ttl(key: str, ttl_s: float | None) -> None:
    """Raise StoreRejected unless `ttl_s` is positive or None."""
    if ttl_s is not None and not ttl_s > 0:  # written this way to reject NaN
        raise StoreRejected(
            f"ttl_s={ttl_s!r} of {key!r} is invalid; use a positive number of seconds, or None for no expiry"
        )


def add_to_counter(key: str, value: bytes | None, by: int) -> int:
    """Return the integer in `value` (0 for None) plus `by`. Raises StoreRejected for a non-integer or on overflow."""
    if value is not None and not _NUMBER.fullmatch(value):
        raise StoreRejected(f"the value of {key!r} is not a whole number: {value[:32]!r}; incr needs a key of its own")
    total = (0 if value is None else int(value)) + by
    if not -_INT64_MAX - 1 <= total <= _INT64_MAX:
        raise StoreRejected(f"the number at {key!r} would be {total}, which does not fit 64 bits")
    return total
