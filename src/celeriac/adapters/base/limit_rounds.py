"""Which lanes of a limit have had their turn, for the consumers of SQL and SQLite.

Under a limit, each tenant has a lane. A node reopens all these lanes, takes a few messages, and skips the lanes again.
A consumer has only one position among all lanes of a queue (`turns.py`), and other lanes move that position meanwhile.
After each reopening the same tenants could thus come first, and the others would never start.

A consumer therefore remembers which lanes it has served in the limit's round, in which each lane has one turn. After a
reopening, claims pass over those lanes until the others have had their turns. The next round begins when a claim finds
no other lane, when the position has gone once around the queue, or when as many lanes are served as were reopened.

That is done only once another limit has moved the position. Some tenants of a limit may still have their calls in their
fair lanes, and those would gain a turn each time that a claim passes over a lane.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from typing import Generic, TypeVar

_Lane = TypeVar("_Lane")


class _Round(Generic[_Lane]):
    """The present round of one limit, in one queue and priority."""

    def __init__(self) -> None:
        self.served: set[_Lane] = set()
        self.passed: set[_Lane] | None = None
        """The served lanes that claims have passed over since the last reopening, or None if they pass over none."""
        self.has_advanced = False
        """Whether a lane was served since the last reopening."""
        self.is_displaced = False
        """Whether a lane of another limit has moved the consumer's position in this round."""


class LimitRounds(Generic[_Lane]):
    """The rounds of the limits whose lanes one consumer has reopened. A `source` is a queue and a priority.

    Args:
        limit_of: Returns the `enclosing_limit` of a lane.
    """

    def __init__(self, limit_of: Callable[[_Lane], str]) -> None:
        self._limit_of = limit_of
        self.by_limit: dict[str, dict[Hashable, _Round[_Lane]]] = {}
        """By the lane of a limit and by source."""
        self._last: dict[Hashable, _Round[_Lane]] = {}
        """By source, the round in which a lane was served last."""

    def reopen(self, limits: Iterable[str]) -> None:
        """Let the rounds of some limits go on where they were interrupted. `limits` has an item for each reopened lane."""
        for limit, lane_count in Counter(filter(None, limits)).items():
            # A new entry is the last to be forgotten.
            rounds = self.by_limit[limit] = self.by_limit.pop(limit, {})
            for interrupted in rounds.values():
                if len(interrupted.served) >= lane_count:
                    # No lane of the limit is owed a turn, so passing over one would only favour the lanes outside it.
                    interrupted.passed = None
                elif interrupted.has_advanced:  # otherwise a limit that is reopened often would never be gone around
                    interrupted.passed = set()
                    interrupted.has_advanced = False

    def passes_over(self, source: Hashable, lane: _Lane) -> bool:
        """Return whether a lane that a claim has reached must wait for the other lanes of its limit."""
        present = self._round_of(source, lane)
        if present is None or present.passed is None or lane not in present.served or not present.is_displaced:
            return False

        has_gone_around = lane in present.passed
        if has_gone_around:
            present.passed = None
            return False
        present.passed.add(lane)
        return True

    def note_served(self, source: Hashable, lane: _Lane, *, begins_turn: bool) -> None:
        """Record that a message of a lane was claimed. The second turn of a lane begins the next round."""
        present = self._round_of(source, lane)
        if present is None:
            return

        last = self._last.get(source, present)
        last.is_displaced |= last is not present
        self._last[source] = present

        if begins_turn and lane in present.served:
            present.served.clear()
            present.is_displaced = False
            present.passed = None
        present.served.add(lane)
        present.has_advanced = True

    def give_back(self, source: Hashable, lane: _Lane) -> None:
        """Record that a lane has not had its turn after all, or not all of it."""
        if present := self._round_of(source, lane):
            present.served.discard(lane)

    def _round_of(self, source: Hashable, lane: _Lane) -> _Round[_Lane] | None:
        rounds = self.by_limit.get(self._limit_of(lane))
        if rounds is None:
            return None
        if source not in rounds:
            rounds[source] = _Round()
        return rounds[source]
