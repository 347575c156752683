"""The SQLite broker as ``celeriac serve`` uses it: a lease owner in another process, whose lease outlives the server."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from celeriac._core.model.message import Receipt
from celeriac.adapters.sqlite import kv
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.leases import BOOT_ID
from celeriac.adapters.sqlite.sweep import running_key

_PREFIX = "session-"
_RUNNING_S = 30 * 86400.0


class ServedBroker(SqliteBroker):
    """A broker that holds the claims of one client.

    Args:
        url: A ``sqlite:///`` URL.
        options: Those of `SqliteBroker`, and ``session``. Brokers with the same session are the same lease owner.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, {name: value for name, value in options.items() if value is not None})
        self._owner.oid = _PREFIX + options["session"]
        self._owner.turns.is_used = True  # by the session, before the server was restarted
        self.facts = replace(self.facts, run_tracking="reported")

    def open(self) -> None:
        """Open the file, and take over the claims that the session has there."""
        super().open()
        query = "select ifnull(max(id), 0) from node where oid=?"
        (self._owner.node,) = self._store.main.read(lambda conn: conn.execute(query, (self._owner.oid,)).fetchone())

    def renew(self, lease_s: float) -> Sequence[Receipt]:
        """Renew the lease and return all claims of the session."""
        claimed = self._handle.checked_store().renewal.write(self._owner.renew_claims, lease_s)
        return [Receipt(key, attempt) for key, attempt in claimed]

    def report_running(self, keys: Sequence[int]) -> None:
        """Record which messages count a crash if the lease ends."""

        def work(conn: ClockedConnection) -> None:
            if keys:
                kv.put(conn, running_key(self._owner.node), json.dumps(keys).encode(), _RUNNING_S)
            else:
                kv.delete_many(conn, [running_key(self._owner.node)])

        self._handle.connection().write(work)

    def prolong_sessions(self, lease_s: float) -> None:
        """Restart the leases of all sessions, which could not renew them while the server was down."""
        update = (
            "update node set boot_id=:boot, lease_until=:until "
            "where oid like :sessions and (boot_id<>:boot or lease_until<:until)"
        )
        values = {"boot": BOOT_ID, "until": self._store.main.clock.monotonic() + lease_s, "sessions": f"{_PREFIX}%"}
        self._store.main.write(lambda conn: conn.execute(update, values).rowcount)
