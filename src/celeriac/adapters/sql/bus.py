"""Broadcasts in SQL tables, for remote control and events.

Publishing writes one row per matching subscriber, which deletes the row when it has read it. Nothing is written while
nobody subscribes, and a transaction that commits late cannot be skipped, as it could with a shared cursor.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

import sqlalchemy as sa

from celeriac._core.model.ids import random_id
from celeriac._core.model.ports import Bus, Subscription
from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.sql.by_key import delete_rows
from celeriac.adapters.sql.database import BATCH_ROWS, Database
from celeriac.adapters.sql.dialects import BYTES, NOW
from celeriac.adapters.sql.listener import Listener
from celeriac.adapters.sql.messages import CHANNEL
from celeriac.adapters.sql.schema import broadcast, subscription
from celeriac.adapters.sql.statements import notify

_KEEP_S = 60.0
"""The lifetime of a subscription that is not read, and of an unread broadcast."""
_RENEW_EACH_S = _KEEP_S / 3
_PAYLOAD = "topic "

_TOPIC = sa.bindparam("name", type_=sa.String)
_SUBSCRIBERS = (
    sa.select(subscription.c.subscriber)
    .where(
        subscription.c.expires_at > NOW,
        (subscription.c.topic == _TOPIC)
        | (
            (subscription.c.is_prefix == 1)
            & (subscription.c.topic == sa.func.substr(_TOPIC, 1, sa.func.char_length(subscription.c.topic)))
        ),
    )
    .distinct()
    .subquery()
)
_PUBLISH = (
    broadcast.insert()
    .from_select(
        ["subscriber", "topic", "data", "expires_at"],
        sa.select(_SUBSCRIBERS.c.subscriber, _TOPIC, sa.bindparam("body", type_=BYTES), NOW + _KEEP_S),
    )
    .execution_options(preserve_rowcount=True)
)
_RECEIVE = (
    sa.select(broadcast.c.id, broadcast.c.topic, broadcast.c.data)
    .where(broadcast.c.subscriber == sa.bindparam("subscriber_id"))
    .order_by(broadcast.c.id)
    .limit(BATCH_ROWS)
)


class SqlBus(Bus):
    """The broadcasts of a database."""

    def __init__(self, db: Database, listener: Listener) -> None:
        self._db = db
        self._listener = listener

    def publish_topic(self, topic: str, data: bytes) -> int:
        """Send `data` to the current subscribers of `topic` and return their number."""
        return self._db.execute(_publish, topic, data)

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Return a subscription to the messages published to `topics` from now on."""
        return SqlSubscription(self._db, self._listener, topics)


def _publish(conn: sa.Connection, topic: str, data: bytes) -> int:
    count = conn.execute(_PUBLISH, {"name": topic, "body": data}).rowcount
    if count:
        notify(conn, [(CHANNEL, _PAYLOAD + topic)])
    return count


class SqlSubscription:
    """A subscription to a set of topics.

    A topic that ends in ``*`` stands for all topics with that prefix. The subscription has one row in
    ``celeriac_subscription`` for each topic. These rows expire, so `receive` renews them.
    """

    def __init__(self, db: Database, listener: Listener, topics: Sequence[str]) -> None:
        self._db = db
        self._listener = listener
        self._id = random_id()
        self._topics = set(topics)
        self._payloads = tuple(_PAYLOAD + topic.removesuffix("*") for topic in topics)
        """The prefixes of the notifications that concern this subscription. A notification only makes it poll."""
        self._notified = threading.Event()
        # The monotonic times of the next poll and the next renewal. With -inf, they are due at once.
        self._poll_at = self._renew_at = -math.inf
        self._is_closed = False
        self._renew()
        listener.add(self._on_notification)

    def _on_notification(self, payload: str | None) -> None:
        if payload is None or payload.startswith(self._payloads):
            self._notified.set()

    def _renew(self) -> None:
        """Extend the rows of this subscription, or write them if it is new or some were deleted after they expired."""
        mine = subscription.update().where(subscription.c.subscriber == self._id).values(expires_at=NOW + _KEEP_S)
        is_new = self._renew_at == -math.inf
        if is_new or self._db.execute(lambda conn: conn.execute(mine).rowcount) < len(self._topics):
            self._db.write(self._register)
        self._renew_at = time.monotonic() + _RENEW_EACH_S

    def _register(self, conn: sa.Connection) -> None:
        conn.execute(subscription.delete().where(subscription.c.subscriber == self._id))
        insert = subscription.insert().values(subscriber=self._id, expires_at=NOW + _KEEP_S)
        for topic in self._topics:
            conn.execute(insert, {"topic": topic.removesuffix("*"), "is_prefix": int(topic.endswith("*"))})

    def receive(self, wait_s: float) -> Sequence[tuple[str, bytes]]:
        """Return new (topic, data) pairs in publishing order, or nothing after about `wait_s` or when closed."""
        deadline = time.monotonic() + wait_s
        while True:
            if self._notified.is_set():
                self._notified.clear()
                self._poll_at = -math.inf
            if self._is_closed:
                return ()

            if time.monotonic() >= self._renew_at:
                self._renew()

            found = self._poll() if time.monotonic() >= self._poll_at or wait_s <= 0 else ()
            left_s = deadline - time.monotonic()
            if found or left_s <= 0:
                return found
            self._notified.wait(min(left_s, self._poll_at - time.monotonic()))

    def _poll(self) -> list[tuple[str, bytes]]:
        # After an error or a full batch, rows may be left that no further notification announces. So the next poll
        # stays due at once, unless this one succeeds and reads all rows.
        self._poll_at = -math.inf
        listener = self._listener
        pause_s = max(listener.poll_s, _RENEW_EACH_S) if listener.is_listening else listener.poll_s
        found = self._db.read(self._take)
        if len(found) < BATCH_ROWS:
            self._poll_at = time.monotonic() + pause_s
        return found

    def _take(self, conn: sa.Connection) -> list[tuple[str, bytes]]:
        rows = conn.execute(_RECEIVE, {"subscriber_id": self._id}).all()
        if rows:
            delete_rows(conn, broadcast.c.id, [row.id for row in rows])
        return [(row.topic, row.data) for row in rows]

    def close(self) -> None:
        """Unsubscribe. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        self._listener.remove(self._on_notification)
        self._notified.set()
        with suppress(*STORE_ERRORS):  # the rows expire
            self._db.write(self._unregister)

    def _unregister(self, conn: sa.Connection) -> None:
        for table in (subscription, broadcast):
            conn.execute(table.delete().where(table.c.subscriber == self._id))
