"""The list of bundles, and what an operator can do with one: `app.operations.bundles`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from celeriac._features.bundles.notes import Note, send_note
from celeriac._features.bundles.stored import BundleApp, StoredBundle
from celeriac.operations.bundles.reading import BundlePage, BundleStatus, find_bundle, read_page, read_status
from celeriac.operations.bundles.reasons import BundleReason, explain
from celeriac.operations.connections import Connections


class BundleOperations:
    """Bundles: their counts, why one has not ended, and the actions of `Celeriac.bundle`.

    A method that takes a name raises `NotFound`, with the nearest name, if there is no such bundle. An action returns
    whether it has changed the bundle, and never changes one that has ended.
    """

    def __init__(self, connections: Connections) -> None:
        self._connections = connections

    def list(self, *, limit: int = 50, cursor: str | None = None) -> BundlePage:
        """List the bundles that have not ended, the newest first, and then the others, the last to end first.

        Args:
            limit: The most bundles to list, up to 1,000.
            cursor: That of the previous page.

        Raises:
            InvalidArgument: `limit` or `cursor` is invalid.
            NotImplementedError: The state store is not SQLite, Redis or a SQL database.
        """
        return read_page(self._connections, limit, cursor)

    def get(self, name: str) -> BundleStatus:
        """Return the state and the counts of one bundle."""
        return read_status(self._connections, *find_bundle(self._connections, name))

    def why(self, name: str) -> Sequence[BundleReason]:
        """Explain why a bundle has not ended, from its state, the broker and the workers. There is at least one reason."""
        ledger, root = find_bundle(self._connections, name)
        return explain(self._connections, root, read_status(self._connections, ledger, root))

    def pause(self, name: str) -> bool:
        """Start none of the bundle's calls until `resume`. Running ones go on."""
        can_pause = self.get(name).state in ("open", "closed")
        if can_pause:
            self._bundle(name).pause()
        return can_pause

    def resume(self, name: str) -> bool:
        """Undo `pause`."""
        was_paused = self.get(name).state == "paused"
        self._bundle(name).resume()
        return was_paused

    def close(self, name: str) -> bool:
        """Take no more calls, except from the bundle's own, so that it ends when none is left.

        For a bundle that is closed already, it has a worker check again whether the bundle can end.
        """
        _, root = find_bundle(self._connections, name)
        if not root.is_closed:
            self._bundle(name).close()
        elif not root.ended_by:
            send_note(self._connections.app, root, Note(name, root.id))
        return not root.is_closed

    def cancel(self, name: str, *, wait: bool = True) -> bool:
        """Close a bundle and cancel its calls. Those that have not ended count as cancelled.

        Args:
            name: The name of the bundle.
            wait: End the bundle only after its running calls. With False it ends at once, although they may go on.
                The method itself never waits for them.
        """
        _, root = find_bundle(self._connections, name)
        self._bundle(name).cancel(wait=wait)

        if root.ended_by:
            return False
        return not (root.is_cancelled and wait)

    def _bundle(self, name: str) -> StoredBundle:
        return StoredBundle(cast("BundleApp", self._connections.app), name)
