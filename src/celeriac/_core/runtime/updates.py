"""Changing a key of the state store that other processes change too: read, change, compare-and-set, repeat."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.model.ports import AtomicKvStore

Write = tuple[bytes | None, float | None]
"""The new value of a key, or None to delete it, and its lifetime in seconds, or None for no expiry."""

_ATTEMPTS_MAX = 10_000
"""An attempt fails only because another process has succeeded, so this many processes can change a key at once."""


def update_key(
    store: AtomicKvStore, key: str, change: Callable[[bytes | None], Write | None]
) -> tuple[bytes | None, bytes | None]:
    """Change a key atomically, and return its values before and after. Raises the store's errors, and as `attempts`.

    `change` gets the stored value, and returns None to leave it. It is called again if another process writes first.
    """
    remaining = attempts(key)
    while True:
        next(remaining)
        (old,) = store.get_many([key])
        write = change(old)
        if write is None:
            return old, old
        if store.compare_and_set(key, old, *write):
            return old, write[0]


def attempts(key: str, error: type[BackendUnavailable] = BackendUnavailable) -> Iterator[int]:
    """Count the attempts to change a key, and raise after the last, as for an outage of the store.

    It serves the callers that cannot use `update_key`, such as those that have read the key before.
    """
    yield from range(_ATTEMPTS_MAX)
    raise error(f"other processes keep changing the key {key!r:.200} in the store; try again")
