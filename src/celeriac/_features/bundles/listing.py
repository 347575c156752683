"""The list through which operators find bundles.

A key-value store cannot list its keys cheaply, so each bundle also has an entry in the sorted keys of the state store.
The value of an entry is the bundle's name. Its key is ``B``, the scope of the broker, and one of these:

- ``1``, 8 bytes of the time of its end, and its id, once the bundle has ended.
- ``2`` and its id until then. An id begins with the time at which it was made.

Read backwards, the list therefore has the unfinished bundles first, however many have ended since, and the newest first
in both parts.

An entry is written before its root, and moved after the root has ended. If a process dies in between, the list has an
entry too many or in the wrong part, but it never misses a bundle. Whoever lists the bundles repairs such entries.
Sorted keys have no lifetime, so each end also deletes some entries whose bundles have expired.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import BackendError
from celeriac._core.model.ports import SortedStore

_PREFIX = b"B"
"""The history and the index of durable tasks, which share the sorted keys, use other first bytes."""
_ENDED = b"1"
_UNFINISHED = b"2"
_ABOVE_ALL = b"3"
_TIME_MS = struct.Struct(">Q")
_EXPIRED_PER_TRIM = 100
"""Each end adds one entry to the ended ones, so any number above 1 keeps up with them."""


class ListedBundle(NamedTuple):
    """A bundle as the list has it. Only its root says whether it exists, and whether it has ended."""

    position: bytes
    """Its key without the prefix, after which a listing can go on."""
    bundle_id: str
    name: str

    @property
    def is_among_ended(self) -> bool:
        """Whether it is in the part of the bundles that have ended."""
        return self.position.startswith(_ENDED)


class Listing:
    """The list of an app's bundles. On a store without sorted keys, its writes do nothing.

    Args:
        app: The app whose state store has the list.
        keep_s: How long a bundle is kept after its end.
    """

    def __init__(self, app: AppLike, keep_s: float) -> None:
        self._app = app
        self._keep_s = keep_s
        self._backend = app._celeriac.state_store.backend("a bundle")

    def add(self, bundle_id: str, name: str) -> None:
        """Enter a bundle whose root is about to be created. Raises the errors of the state store."""
        if self._backend.sorted is not None:
            self._backend.sorted.write_sorted({self._key(_UNFINISHED + bundle_id.encode()): name.encode()})

    def discard(self, bundle_id: str, ended_at: float | None = None) -> None:
        """Undo `add`, and with `ended_at` also `mark_ended`, for a root that does not exist and never will."""
        parts = [_UNFINISHED] if ended_at is None else [_UNFINISHED, _ended_position(ended_at)]
        self._tidy({}, [self._key(part + bundle_id.encode()) for part in parts])

    def mark_ended(self, bundle_id: str, name: str, ended_at: float) -> None:
        """Move the entry of a bundle whose root has ended. Idempotent."""
        ended = self._key(_ended_position(ended_at) + bundle_id.encode())
        self._tidy({ended: name.encode()}, [self._key(_UNFINISHED + bundle_id.encode())])
        self.trim()

    def trim(self) -> None:
        """Delete the oldest entries of bundles that have expired."""
        if self._backend.sorted is None:
            return

        with suppress(BackendError):  # the next end or listing deletes them
            span = self._key(_ENDED), self._key(self._oldest_kept())
            self._tidy({}, self._backend.sorted.scan_sorted(span, _EXPIRED_PER_TRIM))

    def read(self, limit: int, after: bytes | None = None) -> tuple[list[ListedBundle], bytes | None]:
        """Return up to `limit` entries that follow a position, and the position to go on from if there are more.

        Raises:
            NotImplementedError: The state store has no sorted keys.
        """
        index = self._required_index()
        span = self._key(self._oldest_kept()), self._key(after or _ABOVE_ALL)
        scanned = index.scan_sorted(span, limit + 1, reverse=True)

        keys = scanned[:limit]
        positions = [key.removeprefix(self._key(b"")) for key in keys]
        names = index.read_sorted(keys)
        entries = [_entry(position, name) for position, name in zip(positions, names, strict=True) if name]
        return entries, positions[-1] if len(scanned) > limit else None

    def unfinished_name(self, ids: Sequence[str]) -> str:
        """Return the name of the first of these ids that is an unfinished bundle's, or "" if none is known to be."""
        if self._backend.sorted is None:
            return ""

        names = self._backend.sorted.read_sorted([self._key(_UNFINISHED + each.encode()) for each in ids])
        return next((name.decode(errors="replace") for name in names if name), "")

    def _key(self, position: bytes) -> bytes:
        return _PREFIX + self._backend.kv.scope_name().encode() + position

    def _oldest_kept(self) -> bytes:
        """Return the position below which all entries are those of expired bundles."""
        return _ended_position(self._app._celeriac.times.wall() - self._keep_s)

    def _tidy(self, entries: dict[bytes, bytes], delete: Sequence[bytes]) -> None:
        """Make a write that no bundle depends on. If it fails, the next listing of those entries repeats it."""
        if self._backend.sorted is not None and delete:
            with suppress(BackendError):
                self._backend.sorted.write_sorted(entries, delete)

    def _required_index(self) -> SortedStore:
        if self._backend.sorted is None:
            raise NotImplementedError(
                f"bundles cannot be listed, because the {self._backend.facts.name} state store has no sorted keys; "
                "give the name of one, or set state_backend to SQLite, Redis, PostgreSQL or MySQL"
            )
        return self._backend.sorted


def is_position(position: bytes) -> bool:
    """Return whether `Listing.read` may have returned this position."""
    return position.startswith((_ENDED, _UNFINISHED))


def _ended_position(ended_at: float) -> bytes:
    return _ENDED + _TIME_MS.pack(max(0, int(ended_at * 1000)))


def _entry(position: bytes, name: bytes) -> ListedBundle:
    id_offset = len(_ENDED) + _TIME_MS.size if position.startswith(_ENDED) else len(_UNFINISHED)
    return ListedBundle(position, position[id_offset:].decode(errors="replace"), name.decode(errors="replace"))
