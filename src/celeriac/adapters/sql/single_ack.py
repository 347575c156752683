"""On PostgreSQL, one statement that acknowledges a task, stores its result and claims the next messages.

A worker that is not busy settles each task alone. A transaction costs more, and without a pipeline five round trips.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import sqlalchemy as sa

from celeriac.adapters.sql.dialects import STALL_S
from celeriac.adapters.sql.messages import Messages, claim_parameters, m
from celeriac.adapters.sql.results import Results, notify_senders
from celeriac.adapters.sql.schema import message
from celeriac.adapters.sql.statements import fetch_and_commit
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


class _Statements(NamedTuple):
    """A statement without and with the parameters of `ScanBounds.spans_of`."""

    unbounded: sa.Select[Any]
    bounded: sa.Select[Any]


class SingleAck:
    """The statement for one database. The tables of `results` must have been prepared."""

    def __init__(self, messages: Messages, results: Results | None) -> None:
        self._messages = messages
        self._results = results
        is_held = (
            m.id == sa.bindparam("key"),
            m.owner == sa.bindparam("owner_id"),
            m.attempt == sa.bindparam("held_attempt"),
        )
        acked = message.delete().where(*is_held, _BOUND_LOCK_WAITS).returning(m.id).cte("acked")
        was_acked = sa.select(acked.c.id).scalar_subquery().label("acked")
        plain = _Statements(
            unbounded=messages.unbounded_claim.add_columns(was_acked),
            bounded=messages.bounded_claim.add_columns(was_acked),
        )
        self._without_result = self._with_result = plain
        if results is not None:
            stored = results.tasks.write_after(acked)
            self._with_result = _Statements(plain.unbounded.add_cte(stored), plain.bounded.add_cte(stored))

    def __call__(
        self, conn: sa.Connection, owner: str, lease_s: float, settlement: Settlement, claim: Claim | None
    ) -> SettleResult:
        """Run the statement. If the receipt is stale, the result is not stored, but the claim is made.

        It claims nothing from a queue that turns out to have lanes.
        """
        receipt = settlement.receipt
        assert receipt is not None, "is_single_ack has checked it"
        if claim is None:
            values = claim_parameters(owner, lease_s, queue="", limit=0)
            spans = None
        else:
            values = claim_parameters(owner, lease_s, queue=claim.queues[0], limit=claim.limit)
            spans = self._messages.bounds.spans_of(claim.queues)
        values["key"] = receipt.key
        values["held_attempt"] = receipt.attempt
        statements = self._without_result
        if self._results is not None and settlement.records:
            statements = self._with_result
            values |= self._results.parameters_of(settlement.records[0])
            notify_senders(conn, settlement.records)
        if spans:
            rows = fetch_and_commit(conn, statements.bounded, values | spans)
        else:
            rows = fetch_and_commit(conn, statements.unbounded, values)
        stale = (receipt,) if rows[0].acked is None else ()
        deliveries = self._messages.claimed(values["source"], rows) or ()
        return SettleResult(stale, tuple(deliveries))
