"""Publish/subscribe in a SQLite store: a table of broadcast messages and a wakeup FIFO per subscriber.

Nothing is written for a topic without subscribers.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.sqlite.driver import Connection
from celeriac.adapters.sqlite.leases import BOOT_ID
from celeriac.adapters.sqlite.store import POLL_INTERVAL_S, SqliteStore
from celeriac.adapters.sqlite.wakeup import wait_for_wakeup
from celeriac.model.ids import random_id

# A subscriber that has not called `receive` for this long is considered dead.
_SUBSCRIPTION_TTL_S = 60.0
_RENEW_BELOW_S = 40.0
# Maximum number of rows per read, which bounds the memory of a slow subscriber.
_READ_MAX = 1000


def publish_topic(store: SqliteStore, topic: str, data: bytes) -> int:
    """Store `data` for the current subscribers of `topic`, notify them and return their number.

    Subscribers that died without unsubscribing are detected by their FIFOs and not counted. Raises one of
    `STORE_ERRORS`.
    """

    def subscribers(conn: Connection) -> list[str]:
        rows = conn.execute(
            "select distinct subscriber from subscription where (topic=? or substr(topic, -1)='*'"
            " and substr(?, 1, length(topic)-1)=substr(topic, 1, length(topic)-1)) and boot_id=? and lease_until>?",
            (topic, topic, BOOT_ID, conn.clock.monotonic()),
        ).fetchall()
        return [oid for (oid,) in rows]

    oids = [oid for oid in store.main.read(subscribers) if not store.wakeups.is_abandoned(f"s-{oid}")]
    if oids:
        store.main.write(
            lambda conn: (
                conn.execute(
                    "insert into broadcast(topic, data, published_at) values(?,?,?)", (topic, data, conn.clock.wall())
                ).lastrowid
            )
        )
        for oid in oids:
            store.wakeups.notify_once(f"s-{oid}")
    return len(oids)


class SqliteSubscription:
    """A subscription that receives the messages published after its creation."""

    def __init__(self, store: SqliteStore, topics: Sequence[str]) -> None:
        self._store = store
        self._topics = tuple(dict.fromkeys(topics))
        self._prefixes = tuple(topic[:-1] for topic in self._topics if topic.endswith("*"))
        self._oid = random_id()
        self._listener = store.wakeups.listen([f"s-{self._oid}"])
        self._until = 0.0
        self._closed = False
        self._last_id = store.main.write(self._register)

    def _register(self, conn: Connection) -> int:
        """Register or renew the subscription and return the id of the last message published so far."""
        self._until = conn.clock.monotonic() + _SUBSCRIPTION_TTL_S
        conn.execute("delete from subscription where subscriber=?", (self._oid,))
        conn.executemany(
            "insert into subscription(topic, subscriber, boot_id, lease_until) values(?,?,?,?)",
            [(topic, self._oid, BOOT_ID, self._until) for topic in self._topics],
        )
        row = conn.execute("select seq from sqlite_sequence where name='broadcast'").fetchone()
        return int(row[0]) if row else 0

    def receive(self, wait_s: float) -> Sequence[tuple[str, bytes]]:
        """Return new (topic, data) pairs in order, or nothing after about `wait_s` or when closed.

        Raises one of `STORE_ERRORS`.
        """
        deadline = time.monotonic() + wait_s
        while not self._closed:
            if self._until - self._store.main.clock.monotonic() < _RENEW_BELOW_S:
                self._store.main.write(self._register)
            messages = self._store.main.read(self._read_messages)
            left_s = deadline - time.monotonic()
            if messages or left_s <= 0:
                return messages
            wait_for_wakeup(self._listener, min(left_s, POLL_INTERVAL_S))
        return ()

    def _read_messages(self, conn: Connection) -> list[tuple[str, bytes]]:
        rows = conn.execute(
            "select id, topic, data from broadcast where id>? order by id limit ?", (self._last_id, _READ_MAX)
        ).fetchall()
        if rows:
            self._last_id, _, _ = rows[-1]
        return [(topic, data) for _, topic, data in rows if self._matches(topic)]

    def _matches(self, topic: str) -> bool:
        return topic in self._topics or topic.startswith(self._prefixes)

    def close(self) -> None:
        """Unsubscribe. Idempotent. Rows that cannot be deleted now expire later."""
        if self._closed:
            return
        self._closed = True
        # Another thread may be waiting.
        self._store.wakeups.notify_once(f"s-{self._oid}")
        if self._listener is not None:
            self._listener.close()
        with suppress(*STORE_ERRORS):
            self._store.main.write(
                lambda conn: conn.execute("delete from subscription where subscriber=?", (self._oid,)).rowcount
            )
            # Delete the row first: a FIFO without a reader marks the subscriber as dead, but a missing FIFO does not.
            if self._store.folder is not None:
                Path(f"{self._store.folder}/s-{self._oid}").unlink(missing_ok=True)
