"""The tables of Celery's ``sqla+`` transport, as a source for ``celeriac migrate``."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

import sqlalchemy as sa

from celeriac._core.model.message import Ack, ClaimRequest, Delivery, Message, Receipt, Settlement, SettleResult
from celeriac._core.model.ports import Broker
from celeriac._core.model.stores.facts import BrokerFacts
from celeriac._core.runtime.batches import batched
from celeriac._core.wire.envelope import decode_envelope
from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.sql.by_key import delete_rows
from celeriac.adapters.sql.database import BATCH_ROWS, Database
from celeriac.adapters.sql.schema import has_table


class KombuTables(Broker):
    """A `Broker` that only reads waiting messages and deletes acknowledged ones. It locks nothing, so use one at a time.

    Args:
        options: ``queue_tablename``, ``message_tablename`` and the options of `Database`.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._db = Database(url, {**options, "has_own_schema": False})

        metadata = sa.MetaData()
        self._queue = sa.Table(
            options.get("queue_tablename", "kombu_queue"),
            metadata,
            sa.Column("id", sa.Integer),
            sa.Column("name", sa.Text),
        )
        self._message = sa.Table(
            options.get("message_tablename", "kombu_message"),
            metadata,
            *(sa.Column(name, sa.Integer) for name in ("id", "queue_id")),
            sa.Column("visible", sa.Boolean),
            sa.Column("payload", sa.Text),
        )

        self._last_id = 0
        """The id of the last message that `take` has returned. Rows are not marked, so only this prevents repeats."""
        self.facts = BrokerFacts(
            name="kombu",
            lease="connection",
            durability="power",
            shared=True,
            ordered=True,
            priorities=1,
            delays=False,
            batch_is_atomic=False,
            atomic_commit=False,
            claims_in_settle=False,
            counts_crashes=False,
            cancels=False,
            store_id=f"sqla+{self._db.store_id}",
        )

    def open(self) -> None:
        """Connect. Idempotent."""
        self._db.open(lambda: None)

    def close(self) -> None:
        """Disconnect. Idempotent."""
        self._db.close()

    def exist(self) -> bool:
        """Return whether the database has these tables."""
        return self._db.read(has_table, self._message)

    def publish(self, messages: Sequence[Message]) -> None:
        """Raise StoreRejected."""
        raise StoreRejected("kombu's tables can only be the source of a migration")

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Return the next messages that no Celery worker has fetched, each once, or none after `wait_s` seconds."""
        queue = self._queue.c
        message = self._message.c
        query = (
            sa.select(message.id, message.payload, queue.name)
            .where(message.queue_id == queue.id, queue.name.in_(queues), message.visible, message.id > self._last_id)
            .order_by(message.id)
            .limit(limit)
        )

        rows = self._db.read(lambda conn: conn.execute(query).all())
        if not rows:
            time.sleep(wait_s)
            return ()

        self._last_id = rows[-1].id
        return [Delivery(decode_envelope(row.payload.encode(), row.name).message, Receipt(row.id, 1)) for row in rows]

    def settle(self, settlements: Sequence[Settlement], then_take: ClaimRequest | None = None) -> SettleResult:
        """Delete the acknowledged messages. The others stay as they are."""
        keys = [each.receipt.key for each in settlements if each.receipt and isinstance(each.verdict, Ack)]
        for ids in batched(keys, BATCH_ROWS):
            self._db.write(delete_rows, self._message.c.id, ids)
        return SettleResult()

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Return no receipts, because there are no leases to lose."""
        return ()
