"""The port of a store with sorted keys, which a result backend may implement. The task history is built on it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol, runtime_checkable

KeyRange = tuple[bytes, bytes]
"""The keys from the first, inclusive, to the second, exclusive."""


@runtime_checkable
class SortedStore(Protocol):
    """Entries in the bytewise order of their keys, apart from those of `KvStore`. They do not expire. Thread-safe.

    Keys have 1 to 500 bytes. Values may be empty.

    Raises:
        BackendUnavailable: From any method, if the store cannot be reached.
    """

    def write_sorted(self, entries: Mapping[bytes, bytes], delete: Sequence[bytes] = ()) -> None:
        """Add or replace `entries` and delete the keys in `delete`, in one transaction. Idempotent."""
        ...

    def read_sorted(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for each absent key."""
        ...

    def scan_sorted(self, span: KeyRange, limit: int, reverse: bool = False) -> Sequence[bytes]:
        """Return the first `limit` keys of a range in ascending order or, with `reverse`, the last in descending order."""
        ...
