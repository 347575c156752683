"""The rotation in which the idle consumers of the same queues answer PostgreSQL's notifications.

Every listening consumer receives the notification of a new message. If all of them answered it, all but one would do so
in vain. So the idle consumers form a rotation, whose members take turns. Each member has a row in
``celeriac_subscription``.

All listeners receive the same notifications in the same order. A consumer that joins or leaves sends the list of
members as one of these notifications. From there on, each member counts the notifications for its queues, and answers
one if the count points to its own position in the list. A consumer that is not on the list answers all, so whoever is
in doubt claims.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any, Literal

import sqlalchemy as sa

from celeriac._core.model.ids import random_id
from celeriac.adapters.sql.dialects import NOW
from celeriac.adapters.sql.messages import CHANNEL
from celeriac.adapters.sql.schema import subscription

Change = Literal["join", "leave", "reset"]

KEEP_S = 60.0
"""The lifetime of a member's row, unless it is renewed."""
_MEMBERS_MAX = 800
"""Their names must fit in a payload of 8,000 bytes."""
_SUCCESSORS = 2
"""How many members claim when one leaves.

A member may have left because it is full, so more messages may be waiting. If those that claim become full and leave
too, each wakes this many more. A large number of new messages thus reaches all members in a few rounds.
"""

s = subscription.c


class Rotation:
    """One consumer's view of its rotation. The listener's thread calls `receive`, `forget` and `is_my_turn`."""

    def __init__(self, queues: Iterable[str], schema: str | None) -> None:
        self._texts: dict[Change, str] = {}
        """The SQL text of each kind of change, once it has been built."""
        digest = sha256(repr((schema, sorted(set(queues)))).encode()).hexdigest()
        self.topic = f"rotation {digest[:16]}"
        self._lock_key = int(digest[:15], 16)
        self._name = random_id()[-8:]
        self._members: Sequence[str] = ()
        self._alive = sa.select(s.subscriber).where(s.topic == self.topic, s.expires_at > NOW)
        self._turn = 0
        """The number of notifications for the queues since the last list of members."""
        self.is_listed = False
        """Whether the last list of members has this consumer, which then leaves notifications to the others."""

    def receive(self, payload: str) -> bool:
        """Adopt the list of members in a payload that begins with `topic`. Return whether this consumer must claim.

        A notification may have fallen to a member that does not answer it. So when a member leaves, the first members
        of the new list claim. A consumer that a leave or a reset has taken off the list claims too.
        """
        # For example "rotation 9f86d081884c7d65 join 3fa85f64 b7e23ec2".
        change, *members = payload.removeprefix(self.topic).split()
        was_listed = self.is_listed
        self.is_listed = self._name in members
        self._members = members
        self._turn = 0
        if not self.is_listed:
            return was_listed and change != "join"
        return change == "leave" and self._name in members[:_SUCCESSORS]

    def forget(self) -> None:
        """Answer every notification until the next list, because some may have been missed."""
        self.is_listed = False

    def is_my_turn(self) -> bool:
        """Count a notification for one of the queues, and return whether this consumer answers it."""
        self._turn += 1
        return not self.is_listed or self._members[self._turn % len(self._members)] == self._name

    def change(self, conn: sa.Connection, change: Change) -> None:
        """Add this consumer, remove it, or remove everybody, and send the list of members.

        The server gets the whole transaction as one text, so a consumer that freezes cannot keep the others waiting.
        """
        if change not in self._texts:
            self._texts[change] = self._text_of_change(conn, change)
        conn.exec_driver_sql(self._texts[change])

    def _text_of_change(self, conn: sa.Connection, change: Change) -> str:
        leaving = sa.true() if change == "reset" else s.subscriber == self._name
        row = {"subscriber": self._name, "topic": self.topic, "is_prefix": 0, "expires_at": NOW + KEEP_S}

        # The members are shuffled. Each new list restarts the count, so a fixed order would favour the same members.
        members = self._alive.order_by(sa.func.random()).limit(_MEMBERS_MAX)
        names = sa.func.array_to_string(sa.func.array(members.scalar_subquery()), " ")

        statements: list[sa.ClauseElement] = [
            sa.text("SET TRANSACTION ISOLATION LEVEL READ COMMITTED"),
            # Otherwise the list that is sent last could miss an earlier change.
            sa.select(sa.func.pg_advisory_xact_lock(sa.cast(self._lock_key, sa.BigInteger))),
            subscription.delete().where(s.topic == self.topic, leaving),
            *([subscription.insert().values(row)] if change == "join" else ()),
            sa.select(sa.func.pg_notify(CHANNEL, sa.func.concat_ws(" ", self.topic, change, names))),
        ]
        return "; ".join(_text_of(conn, each) for each in statements)

    def renew(self, conn: sa.Connection) -> bool:
        """Keep this consumer on the lists of the next `KEEP_S` seconds. Return False if another member has expired."""
        mine = subscription.update().where(s.topic == self.topic, s.subscriber == self._name)
        conn.execute(mine.values(expires_at=NOW + KEEP_S))
        return set(conn.scalars(self._alive)).issuperset(self._members)


def _text_of(conn: sa.Connection, statement: sa.ClauseElement) -> str:
    """Return a statement with its values and its schema written out."""
    schemas = conn.get_execution_options().get("schema_translate_map")
    options: dict[str, Any] = {"schema_translate_map": schemas, "render_schema_translate": bool(schemas)}
    return str(statement.compile(conn, compile_kwargs={"literal_binds": True}, **options))
