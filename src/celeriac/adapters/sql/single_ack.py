"""On PostgreSQL, one statement that acknowledges a task, stores its result and claims the next messages.

A worker that is not busy settles each task alone. As a transaction, that would take five round trips.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa

from celeriac.adapters.sql.dialects import STALL_S
from celeriac.adapters.sql.messages import Messages, m
from celeriac.adapters.sql.results import Results
from celeriac.adapters.sql.schema import message
from celeriac.model.message import Ack, Claim, Settlement, SettleResult
from celeriac.wire.records import SAVED_GROUP

_BOUND_LOCK_WAITS = sa.text(f"set_config('lock_timeout', '{STALL_S}s', true) IS NOT NULL")


def is_single_ack(settlements: Sequence[Settlement], claim: Claim | None) -> bool:
    """Return whether `SingleAck` can apply these settlements and make this claim."""
    if len(settlements) != 1 or (claim is not None and len(claim.queues) != 1):
        return False
    only = settlements[0]
    if only.receipt is None or type(only.verdict) is not Ack or only.follow_ups or len(only.records) > 1:
        return False
    return not any(record.id.startswith(SAVED_GROUP) for record in only.records)


class SingleAck:
    """The statement for one database. The tables of `results` must have been prepared."""

    def __init__(self, messages: Messages, results: Results | None) -> None:
        self._messages = messages
        self._results = results
        is_held = (m.id == sa.bindparam("key"), m.owner == sa.bindparam("me"), m.attempt == sa.bindparam("number"))
        acked = message.delete().where(*is_held, _BOUND_LOCK_WAITS).returning(m.id).cte("acked")
        was_acked = sa.select(acked.c.id).scalar_subquery().label("acked")
        self._without_result = self._with_result = [each.add_columns(was_acked) for each in messages.claim_statements]
        if results is not None:
            self._with_result = [each.add_cte(results.tasks.write_after(acked)) for each in self._without_result]

    def __call__(
        self, conn: sa.Connection, owner: str, lease_s: float, settlement: Settlement, claim: Claim | None
    ) -> SettleResult:
        """Run the statement. If the receipt is stale, the result is not stored, but the claim is made.

        It claims nothing from a queue that turns out to have lanes.
        """
        receipt = settlement.receipt
        assert receipt is not None, "is_single_ack has checked it"
        values: dict[str, Any] = {"key": receipt.key, "number": receipt.attempt, "me": owner, "lease_s": lease_s}
        values |= {"source": "", "limit": 0} if claim is None else {"source": claim.queues[0], "limit": claim.limit}
        spans = (claim and self._messages.bounds.spans_of(claim.queues)) or {}
        statements = self._without_result
        if self._results is not None and settlement.records:
            statements, values = self._with_result, values | self._results.parameters_of(settlement.records[0])
        rows = conn.execute(statements[bool(spans)], values | spans).all()
        stale = () if rows[0][-1] is not None else (receipt,)
        return SettleResult(stale, tuple(self._messages.claimed(values["source"], [row[:-1] for row in rows]) or ()))
