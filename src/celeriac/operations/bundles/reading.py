"""The status of a bundle, and pages of the list of bundles."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec import Struct

from celeriac._core.limits.table import read_pauses
from celeriac._core.model.errors import InvalidArgument, NotFound
from celeriac._core.model.ids import created_at
from celeriac._core.model.marks.bundles import BUNDLE_LANE
from celeriac._core.rules.options import nearest
from celeriac._features.bundles.ledger import KEEP_S, BundleCounts, Ledger, PageLost, Root
from celeriac._features.bundles.listing import ListedBundle, Listing, is_position
from celeriac._features.bundles.stored import state_of
from celeriac.operations.connections import Connections

PAGE_MAX = 1000
_SUGGESTED_MAX = 1000
"""Among how many of the first bundles of the list the nearest name is looked for."""
_NAME_CHARS_MAX = 200
_CURSOR_CHARS_MAX = 200


class BundleStatus(Struct, frozen=True):
    """The state and the counts of a bundle."""

    name: str
    id: str
    """A name can be used again after its bundle has expired. The new bundle has another id."""
    state: str
    """``open``, ``closed``, ``paused``, ``cancelled`` or ``ended``."""
    is_closed: bool
    """Whether only its own calls can add to it. `state` does not show that while the bundle is paused."""
    waiting: int
    """The calls that have not ended, also those that are running."""
    succeeded: int
    failed: int
    cancelled: int
    created_at: float
    """POSIX seconds."""
    ended_at: float | None
    """POSIX seconds, or None until its end. A cancelled bundle ends only after its running calls."""
    has_lost_counts: bool = False
    """Whether the state store has lost some of its counts. All four are then 0."""

    @property
    def total(self) -> int:
        """The number of its calls so far."""
        return self.waiting + self.succeeded + self.failed + self.cancelled


class BundlePage(Struct, frozen=True):
    """One page of the list of bundles."""

    bundles: Sequence[BundleStatus]
    cursor: str | None
    """Continues the list, or None at its end. A page may be short, or even empty, without being the last."""


def find_bundle(connections: Connections, name: str) -> tuple[Ledger, Root]:
    """Return the stored state of the bundle with a name. Raises NotFound with the nearest name."""
    if not isinstance(name, str):
        raise InvalidArgument("name", f"expected a text, not a {type(name).__name__}")

    # A store may refuse a key that no bundle can have.
    if 0 < len(name) <= _NAME_CHARS_MAX and name.isprintable():
        ledger = Ledger(connections.app, name)
        if (root := ledger.read()) is not None:
            return ledger, root

    raise NotFound("name", f"there is no bundle named {name[:_NAME_CHARS_MAX]!r}{_suggestion(connections, name)}")


def _suggestion(connections: Connections, name: str) -> str:
    with suppress(NotImplementedError):  # the store cannot list them
        entries, _ = Listing(connections.app, KEEP_S).read(_SUGGESTED_MAX)
        others = [entry.name for entry in entries if entry.name != name]
        if meant := nearest(name, others, is_wrong=True):
            return f"; did you mean {meant!r}?"
    return ""


def read_status(
    connections: Connections, ledger: Ledger, root: Root, pauses: frozenset[str] | None = None
) -> BundleStatus:
    """Count the calls of a bundle. A caller that reads several passes the `pauses`."""
    if pauses is None:
        pauses = read_pauses(connections.app._celeriac.state_store.open)

    has_lost_counts = False
    try:
        counts = ledger.counts(root)
    except PageLost:  # such a bundle must still be listed, so that it can be cancelled
        counts = BundleCounts(waiting=0, succeeded=0, failed=0, cancelled=0)
        has_lost_counts = True

    return BundleStatus(
        name=ledger.name,
        id=root.id,
        state=state_of(root, is_paused=BUNDLE_LANE + root.id in pauses),
        is_closed=root.is_closed,
        created_at=root.created_at,
        ended_at=root.ended_at,
        has_lost_counts=has_lost_counts,
        **counts,
    )


def read_page(connections: Connections, limit: int, cursor: str | None) -> BundlePage:
    """Implement `BundleOperations.list`."""
    if type(limit) is not int or not 1 <= limit <= PAGE_MAX:
        raise InvalidArgument("limit", f"expected 1 to {PAGE_MAX:,}, not {limit!r:.100}")

    listing = Listing(connections.app, KEEP_S)
    entries, position = listing.read(limit, None if cursor is None else _position_of(cursor))
    listing.trim()

    pauses = read_pauses(connections.app._celeriac.state_store.open)
    bundles = []
    for entry in entries:
        ledger = Ledger(connections.app, entry.name)
        root = ledger.read()
        if root is not None and root.id == entry.bundle_id:
            bundles.append(read_status(connections, ledger, root, pauses))
        if not entry.is_among_ended:
            _repair(connections, listing, entry, ledger, root)

    return BundlePage(bundles, None if position is None else position.hex())


def _repair(connections: Connections, listing: Listing, entry: ListedBundle, ledger: Ledger, root: Root | None) -> None:
    """Move or delete an entry among the unfinished bundles that a killed process has left there."""
    if root is None:
        # The sender of a young entry may be about to write the root.
        made_at = created_at(entry.bundle_id)
        is_old = made_at is None or made_at < connections.app._celeriac.times.wall() - KEEP_S
        if is_old and not ledger.is_stored():
            listing.discard(entry.bundle_id)
    elif root.id != entry.bundle_id:  # another bundle has the name
        listing.discard(entry.bundle_id)
    elif root.ended_at is not None:
        listing.mark_ended(root.id, entry.name, root.ended_at)


def _position_of(cursor: str) -> bytes:
    with suppress(ValueError, TypeError):
        if len(cursor) <= _CURSOR_CHARS_MAX and is_position(position := bytes.fromhex(cursor)):
            return position
    raise InvalidArgument("cursor", "expected the cursor of a page of bundles")
