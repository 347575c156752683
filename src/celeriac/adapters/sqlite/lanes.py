"""Lanes in a SQLite store.

The rank of a message in a lane has a fraction, which is a digest of the lane's name. The primary key of ``ready`` thus
sorts by priority, lane and position, and every state row carries the lane.
Two lanes with the same digest (one pair in 2**49) count as one.

Only the first message of an ordered lane has a state row. The others wait in ``ordered``, where a claim never looks,
and a trigger moves the next one when the first is deleted or buried.

The functions run inside the caller's transaction.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import islice

from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.schema import StateRow

_DIGESTS = 2**49  # a float has this many bits left for the fraction of a rank below 16
LAST_FRACTION = 1 - 1 / _DIGESTS

HAS_LANE = "typeof(rank)='real'"
"""The condition of the partial indexes on ``ready`` and ``due``."""

# It slows down every acknowledgement, so a file gets it only with its first ordered message.
_FREE_ON_DELETE = """
create trigger if not exists ordered_deleted after delete on message begin delete from ordered where key=old.key; end
"""
_LANES_BETWEEN = """
with recursive lane(rank) as (
  select min(rank) from ready where queue=:queue and rank>:low union all
  select (select min(rank) from ready where queue=:queue and rank>lane.rank) from lane where lane.rank<=:high
) select rank from lane where rank<=:high
"""


def fraction_of(lane: str) -> float:
    """Return what a lane adds to the rank of its messages: a number between 0 and 1, exclusive."""
    digest = hashlib.blake2s(lane.encode(errors="surrogatepass"), digest_size=8).digest()
    return (int.from_bytes(digest, "big") % (_DIGESTS - 1) + 1) / _DIGESTS


def priorities(conn: ClockedConnection, queue: int, first: int = 0) -> Iterator[int]:
    """Yield the whole ranks, from `first` on, that have ready messages."""
    query = "select min(rank) from ready where queue=? and rank>=?"
    while (rank := conn.execute(query, (queue, first)).fetchone()[0]) is not None:
        yield int(rank)
        first = int(rank) + 1


class LaneTurns:
    """Where one lease owner is in its rounds through the lanes. A transaction that is retried passes some lanes over."""

    __slots__ = ("_fractions", "_last", "is_used", "skipped")

    def __init__(self) -> None:
        self.is_used = False
        """Whether the owner may hold a message of a lane."""
        self.skipped = frozenset[float]()
        self._fractions: dict[str, float] = {}
        self._last: dict[tuple[int, int], float] = {}
        """By queue and whole rank, the rank that was served last."""

    def skip(self, names: Iterable[str]) -> None:
        """Replace the set of lanes that get no turn."""
        self._fractions = {name: self._fractions.get(name) or fraction_of(name) for name in names if name}
        self.skipped = frozenset(self._fractions.values())

    def next_lanes(self, conn: ClockedConnection, queue: int, priority: int, limit: int) -> list[float]:
        """Return the ranks of up to `limit` lanes of one priority that can be claimed from, in the order of their turns."""
        before = priority - 1 + LAST_FRACTION
        last = self._last.get((queue, priority), before)
        skipped = self.skipped
        found: list[float] = []
        for low, high in ((last, before + 1), (before, last)):
            if len(found) < limit and low < high:
                with closing(conn.execute(_LANES_BETWEEN, {"queue": queue, "low": low, "high": high})) as rows:
                    found += islice((rank for (rank,) in rows if rank % 1 not in skipped), limit - len(found))
        return found

    def end_turn(self, queue: int, rank: float) -> None:
        """Record that the lane with this rank was served last."""
        self._last[queue, int(rank)] = rank


def join(conn: ClockedConnection, key: int, row: StateRow, due_at: float | None) -> bool:
    """Add a message to an ordered lane, and return whether it is the first, which needs a state row."""
    query = "select 1 from ordered where queue=? and is_blocked=0 and rank=?"
    is_first = conn.execute(query, (row.queue, row.rank)).fetchone() is None
    if is_first:
        conn.execute(_FREE_ON_DELETE)
    conn.execute(
        "insert into ordered(key, queue, rank, attempt, crashes, due_at, is_blocked) values(?,?,?,?,?,?,?)",
        (key, *row, due_at, not is_first),
    )
    return is_first


def queues_of(conn: ClockedConnection, keys: Iterable[int | str]) -> set[str]:
    """Return the queues of those messages that are in ordered lanes."""
    query = "select name from ordered o cross join queue q on q.id=o.queue where key=?"
    return {name for key in keys for (name,) in conn.execute(query, (key,)).fetchall()}


def has_ready(conn: ClockedConnection, queue: str) -> bool:
    """Return whether a lane of the queue has a message that can be claimed."""
    query = f"select 1 from ready indexed by ready_in_lane where queue=(select id from queue where name=?) and {HAS_LANE} limit 1"  # noqa: S608
    return conn.execute(query, (queue,)).fetchone() is not None
