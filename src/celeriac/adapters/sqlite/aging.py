"""Starvation protection: while urgent messages keep arriving, the longest-waiting message is claimed now and then.

Each lease owner counts its claims per queue. After 100 messages it checks whether messages of a lower priority than all
of those have waited for long, and claims the oldest next. A single urgent message behind a large backlog still goes
first: the backlog does not count as starved, because it was being consumed until that message arrived.
"""

from __future__ import annotations

from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.lanes import ORDERED, LaneHead, LaneTurns, priorities

CHECK_EVERY = 100
"""Number of claimed messages between two checks for a starved one."""
STARVED_AFTER_S = 60.0
"""Minimum wait before a message counts as starved, so that a short burst of urgent tasks still runs first."""


class StarvationGuard:
    """One lease owner's claim counts since its last starvation check.

    Used inside a transaction. A retried transaction counts twice, which is harmless.
    """

    __slots__ = ("_taken",)

    def __init__(self) -> None:
        self._taken: dict[int, tuple[int, int]] = {}
        """Maps a queue id to the number of claims and the rank of the least urgent one."""

    def record_claim(self, queue: int, count: int, rank: float) -> None:
        """Record that `count` messages were claimed, the last of them with this rank."""
        before, worst = self._taken.get(queue, (0, 0))
        self._taken[queue] = (before + count, max(worst, int(rank)))

    def find_starved(self, conn: ClockedConnection, queue: int, turns: LaneTurns) -> LaneHead | None:
        """Return a starved message to claim ahead of more urgent ones, or None."""
        count, worst = self._taken.get(queue, (0, 0))
        if count < CHECK_EVERY:
            return None
        del self._taken[queue]
        oldest: LaneHead | None = None
        # Of each of the ten priorities, only the lane whose turn it is: a check must not visit all lanes.
        for priority in priorities(conn, queue, worst + 1):
            if priority == ORDERED and turns.ordered_rank <= worst:
                continue
            for head in turns.next_lanes(conn, queue, priority, 1):
                turns.end_turn(queue, head.rank)
                if oldest is None or head.key < oldest.key:
                    oldest = head
        if oldest is None:
            return None
        # A key is the microsecond at which its message was accepted.
        waited_s = conn.clock.wall() - oldest.key / 1e6
        return oldest if waited_s > STARVED_AFTER_S else None
