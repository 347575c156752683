"""The in-process broker: ``memory://`` or ``memory://name``. Messages are lost when the process exits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from celeriac.adapters.memory.store import store_of_url
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.sweep import SWEEP_IN_TAKE_EACH_S, SqliteSweeper, claimed_queues, remove_owner


class _MemorySweeper(SqliteSweeper):
    """A sweeper without files. It follows the store's clock, and no lease has a grace period."""

    def sweep(self) -> int:
        self._swept_at = self._store.main.clock.monotonic()
        requeued, queues = self._store.main.write(_remove_expired_owners)
        for queue in queues:
            self._store.notify_queue(queue)
        self._expire()
        return requeued

    def sweep_if_due(self) -> int:
        is_due = self._store.main.clock.monotonic() - self._swept_at > SWEEP_IN_TAKE_EACH_S
        return self.sweep() if is_due else 0


def _remove_expired_owners(conn: ClockedConnection) -> tuple[int, set[str]]:
    """Requeue the claims of expired leases without counting a crash. Return their number and their queues."""
    requeued = 0
    queues: set[str] = set()
    for (node,) in conn.execute("select id from node where lease_until<=?", (conn.clock.monotonic(),)).fetchall():
        queues.update(claimed_queues(conn, node))
        requeued += remove_owner(conn, node, running=())
    return requeued, queues


class MemoryBroker(SqliteBroker):
    """The SQLite broker on a database in memory.

    Args:
        url: A ``memory://`` URL, whose host names the store.
        options: ``lease_s``, ``dead_expires_s``, and ``clock`` for tests that control time.
    """

    handles_tls_options = True  # nothing leaves the process, and tests may keep the settings of production
    _get_store = staticmethod(store_of_url)
    _sweeper_class = _MemorySweeper

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        self.facts = replace(
            self.facts, name="memory", durability="none", shared=False, is_movable=False, run_tracking="none"
        )

    def register_owner(self, slot_table_bytes: int) -> None:
        """Return None, because the messages die with the node."""

    def end_lease(self) -> None:
        """Requeue this broker's claims now, as if it had died and its lease had expired."""
        self.extend((), lease_s=0.0)
        self.sweep()

    def queue_names(self) -> list[str]:
        """Return the names of all queues, in the order of their first use."""
        query = "select name from queue order by id"
        return self._handle.connection().read(lambda conn: [name for (name,) in conn.execute(query)])
