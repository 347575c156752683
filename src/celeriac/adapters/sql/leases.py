"""Leases, the recovery of a dead owner's messages, and the removal of expired rows.

A claim is valid for one lease period by itself, and after that for as long as its owner's row in ``celeriac_lease`` has
not expired. So a claim needs no second write, and one write renews any number of claims. The ``due_at`` of a claimed
message is the end of that first period, and a renewal does not change it.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Sequence
from functools import cache
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from celeriac._core.model.marks.attempts import Cause
from celeriac._core.model.message import Receipt, Requeue
from celeriac.adapters.sql import atomic, failures
from celeriac.adapters.sql.bounds import IsClaimed
from celeriac.adapters.sql.by_key import delete_some
from celeriac.adapters.sql.database import BATCH_ROWS, Database, put
from celeriac.adapters.sql.dialects import NOW, POSTGRESQL, SECONDS
from celeriac.adapters.sql.messages import in_state, m, requeue_or_bury
from celeriac.adapters.sql.schema import CLAIMED, DEAD, broadcast, cancellation, lease, subscription
from celeriac.adapters.sql.statements import fetch, submit

log = logging.getLogger("celeriac.sql")

_LEASE_KEEP_S = 3600.0
"""For how long the row of an ended lease is kept. It stays longer while its owner still has a claim."""
_LOCKED_S = 2.0
"""Another worker that is recovering the same claims has them locked for less than this."""

_RETURNED = sa.select(m.id, m.queue, m.crashes, m.history, m.owner)
"""The columns that `requeue_or_bury` needs to return a message to its queue, and the owner."""
_IS_LOST = (m.due_at < NOW, ~sa.exists().where(lease.c.owner == m.owner, lease.c.expires_at > NOW))
"""The conditions that a claimed message is lost: its first lease period has ended, and its owner has no live lease."""
_CANCELLATION_ENDED = cancellation.c.expires_at < NOW
_LEASE_END = NOW + sa.bindparam("lease_s", type_=SECONDS)
_RENEW = (
    postgresql.insert(lease)
    .inline()
    .values(owner=sa.bindparam("owner_id"), expires_at=_LEASE_END)
    .on_conflict_do_update(index_elements=[lease.c.owner], set_={"expires_at": _LEASE_END})
)


@cache
def _claims(is_claimed: sa.ColumnElement[bool]) -> sa.Select[Any, Any, bool]:
    """Return the statement for the claims of ``owner_id``, each with whether its first lease period has ended."""
    return sa.select(m.id, m.attempt, m.due_at < NOW).where(m.owner == sa.bindparam("owner_id"), is_claimed)


def renew(
    conn: sa.Connection, owner: str, lease_s: float, known: Collection[Receipt], is_claimed: IsClaimed
) -> set[Receipt]:
    """Renew an owner's lease and return the receipts that it holds.

    A claim may have been committed although the reply never reached the owner. Nobody would run that message, and the
    renewals would keep it claimed. So a claim that is not in `known` is requeued, but only if it is *old*, which means
    that its first lease period has ended. The reply to a younger one may still be on its way.
    """
    if conn.dialect.name == POSTGRESQL:
        submit(conn, _RENEW, {"owner_id": owner, "lease_s": float(lease_s)})
    else:
        put(conn, lease.c.owner, owner, expires_at=NOW + lease_s)
    rows = fetch(conn, _claims(is_claimed.condition), {"owner_id": owner, **is_claimed.values})
    claims = {Receipt(key, attempt): is_old for key, attempt, is_old in rows}
    unknown = [receipt for receipt, is_old in claims.items() if is_old and receipt not in known][:BATCH_ROWS]
    if unknown:
        query = _RETURNED.where(m.owner == owner, sa.tuple_(m.id, m.attempt).in_(unknown))
        requeue_or_bury(conn, [(row, Requeue()) for row in conn.execute(query.with_for_update(skip_locked=True))])
    return set(claims).difference(unknown)


def report_running(conn: sa.Connection, owner: str, keys: Sequence[int]) -> None:
    """Record which messages an owner is running."""
    put(conn, lease.c.owner, owner, running=json.dumps(list(keys)).encode())


def write_probe(conn: sa.Connection) -> None:
    """Test that the database accepts writes, for `SqlBroker.probe`.

    The row is a lease of the made-up owner "probe" that has already ended, so it affects no claim.
    """
    put(conn, lease.c.owner, "probe", expires_at=NOW - _LEASE_KEEP_S / 2)


class SweepNeeds(NamedTuple):
    """What a sweep has to do."""

    has_lost_claims: bool = False
    has_ended_cancellations: bool = False


def sweep_needs(conn: sa.Connection, is_claimed: IsClaimed) -> SweepNeeds:
    """Return whether there are lost claims, and whether there are cancellations to expire."""
    query = sa.select(sa.exists().where(is_claimed.condition, *_IS_LOST), sa.exists().where(_CANCELLATION_ENDED))
    has_lost, has_ended = conn.execute(query, is_claimed.values).one()
    return SweepNeeds(has_lost_claims=bool(has_lost), has_ended_cancellations=bool(has_ended))


def recover(conn: sa.Connection, db: Database, is_claimed: IsClaimed) -> tuple[int, dict[int, int]]:
    """Requeue one batch of the claims of dead owners. Only running tasks count a crash.

    Returns:
        The number of requeued messages, and the database sessions that still have the transaction of an atomic task
        among them. That dict maps the id of a message's lock to the id of the session that holds it, which is what
        `atomic.end_sessions` takes.
    """
    lost = _RETURNED.where(is_claimed.condition, *_IS_LOST).limit(BATCH_ROWS).with_for_update(skip_locked=True)
    rows = conn.execute(lost, is_claimed.values).all()
    owners = conn.execute(sa.select(lease.c.owner, lease.c.running).where(lease.c.owner.in_({r.owner for r in rows})))
    running = {(owner, key) for owner, keys in owners for key in json.loads(keys or b"[]")}
    crashed = Requeue(crashed=True, cause=Cause.WORKER_LOST)
    not_started = Requeue(cause=Cause.HELD_BY_LOST_WORKER)
    requeue_or_bury(conn, [(row, crashed if (row.owner, row.id) in running else not_started) for row in rows])
    return len(rows), atomic.sessions_running(conn, db, [row.id for row in rows])


class RecoveryLog:
    """Logs that the claims of a lost worker cannot be recovered because they are locked, and when that has ended."""

    def __init__(self) -> None:
        self._locked_since: float | None = None
        self._has_warned = False

    def note_sweep(self, now: float, *, has_lost_claims: bool, requeued: int) -> None:
        """Record the outcome of a sweep at the monotonic time `now`."""
        if requeued and self._has_warned:
            text = "the locks of a lost worker were released; %d of its tasks are delivered again"
            log.warning(text, requeued, extra={"action": "lost_claims_unlocked"})

        if requeued or not has_lost_claims:
            self._locked_since = None
            self._has_warned = False
        elif self._locked_since is None:
            self._locked_since = now
        elif now - self._locked_since >= _LOCKED_S and not self._has_warned:
            self._has_warned = True
            log.warning(
                "tasks of a lost worker are locked by an open transaction; they are taken over when the database ends it",
                extra={"action": "lost_claims_locked"},
            )


def delete_expired(conn: sa.Connection, dead_expires_s: float | None) -> int:
    """Delete a batch of each kind of row that is no longer needed, and return the size of the largest batch."""
    # A claimed message always has a `due_at`. Saying so lets PostgreSQL use the index on that column, which covers
    # only the rows that have one.
    has_no_claims = ~sa.exists().where(in_state(CLAIMED), m.due_at.is_not(None), m.owner == lease.c.owner)
    dead = 0
    if dead_expires_s:
        is_expired = in_state(DEAD) & (m.due_at < NOW - dead_expires_s)
        dead = failures.delete_where(conn, is_expired, BATCH_ROWS)
    return max(
        dead,
        atomic.delete_expired(conn),
        delete_some(conn, broadcast.c.id, broadcast.c.expires_at < NOW),
        delete_some(conn, subscription.c.subscriber, subscription.c.expires_at < NOW),
        delete_some(conn, lease.c.owner, lease.c.expires_at < NOW - _LEASE_KEEP_S, has_no_claims),
    )
