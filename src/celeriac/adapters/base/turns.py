"""The turns of keyed lanes, for the brokers whose consumers choose their messages themselves: SQL and SQLite.

Lanes take turns, and a turn has as many messages as the lane's weight. Within a lane, its sublanes take turns of one
message. If ``a`` has the weight 3 and the sublanes 1 and 2, and ``b`` has neither, the order is
``a1 a2 a1 b a2 a1 a2 b``, whatever the sizes of the claims are.

Each consumer keeps its own position in that order, in memory. So each gives the right shares, and all together do too.

A claim rarely knows how many messages a lane has, so it goes in rounds. Each round plans the missing messages as if
all lanes had enough, and the store takes what it finds. The plan without its gaps is still in the right order. A lane
or sublane that has left a gap is empty, and the next round goes on without it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from math import inf
from typing import Any, Generic, NamedTuple, TypeVar

from celeriac.adapters.base.limit_rounds import LimitRounds

REMEMBERED_MAX = 50_000
"""The most lanes or messages about which a consumer remembers one thing."""
_PAGE_GROWTH = 8

_Lane = TypeVar("_Lane")
_Row = TypeVar("_Row")


class ReadyLane(NamedTuple):
    """A lane or a sublane that has ready messages."""

    key: Any
    """What the store calls it."""
    weight: int = 1
    has_sublanes: bool = False
    size: float = inf
    """The number of its messages, if the store knows it. That can save a round."""


class SublanePage(NamedTuple):
    """A request for the sublanes of a lane that have ready messages: those from `first` on, and then the lower ones."""

    first: int
    count_max: int

    def place_of(self, sublane: int) -> tuple[bool, int]:
        """Return what sorts sublanes in the order of this page."""
        return sublane < self.first, sublane


def forget_oldest(remembered: dict[Any, Any]) -> None:
    """Remove the older half of a dictionary that has more than `REMEMBERED_MAX` items."""
    if len(remembered) > REMEMBERED_MAX:
        for key in list(islice(remembered, len(remembered) // 2)):
            del remembered[key]


class KeyedTurns(Generic[_Lane]):
    """What one consumer remembers from one claim to the next. A `source` is a queue and a priority.

    Args:
        just_before: Returns a value after which a lane comes next, in the order in which the store sorts lanes.
        limit_of: Returns the `enclosing_limit` of a lane.
    """

    def __init__(self, just_before: Callable[[_Lane], _Lane], limit_of: Callable[[_Lane], str]) -> None:
        self.last: dict[Hashable, _Lane] = {}
        """By source, the lane after which the next claim begins."""
        self.begun: dict[Hashable, tuple[_Lane, int]] = {}
        """By source, the lane whose turn goes on, and how many messages it has had."""
        self.interrupted: dict[tuple[Hashable, _Lane], int] = {}
        """The same by source and lane, for a limit's lane that was skipped in its turn while other lanes went on.

        A low rate takes one message at a time. If its turn began anew after each interruption, it would never end.
        """
        self.next_sublanes: dict[tuple[Hashable, _Lane], int] = {}
        """By source and lane, the sublane from which the next claim searches. The default is 0."""
        self.rounds = LimitRounds(limit_of)

        self.used_before: dict[int | str, int] = {}
        """By the id of a recently claimed message, how many preceded it in its turn. The default is 0."""
        self.sublane_of: dict[int | str, int] = {}
        """The same for its sublane, if its lane had any."""

        self._just_before = just_before
        self._limit_of = limit_of
        self._given_back: dict[Hashable, set[_Lane]] = {}
        """By source, the lanes of the messages that were given back since the last claim."""

    def reopen(self, limits: Iterable[str]) -> None:
        """Record that lanes are no longer skipped, given the `enclosing_limit` of each."""
        self.rounds.reopen(limits)
        forget_oldest(self.rounds.by_limit)

    def end_turn(self, source: Hashable, lane: _Lane) -> None:
        """Let the lane after this one go next."""
        self.last[source] = lane
        self._leave_turn(source)
        self._given_back.pop(source, None)

    def continue_turn(self, source: Hashable, lane: _Lane, used: int) -> None:
        """Let this lane go next, with a turn in which it has had `used` messages."""
        self.last[source] = self._just_before(lane)
        self._leave_turn(source)
        self.interrupted.pop((source, lane), None)
        self.begun[source] = lane, used

    def _leave_turn(self, source: Hashable) -> None:
        lane, used = self.begun.pop(source, (None, 0))
        if used and lane is not None and self._limit_of(lane):
            self.interrupted[source, lane] = used

    def give_back(self, source: Hashable, lane: _Lane, message_id: int | str) -> None:
        """Return to the position of a message that was requeued without being started.

        If several are given back between two claims, the first decides, and within each lane the first of that lane.
        """
        used = self.used_before.pop(message_id, 0)
        sublane = self.sublane_of.pop(message_id, None)
        self.rounds.give_back(source, lane)

        lanes = self._given_back.setdefault(source, set())
        if not lanes:
            self.continue_turn(source, lane, used)
        if sublane is not None and lane not in lanes:
            self.next_sublanes[source, lane] = sublane
        lanes.add(lane)


class _Circle(Generic[_Lane, _Row]):
    """The members that take turns within one claim: its lanes, or the sublanes of one of them.

    Args:
        members: They come once around, and are read only as far as they are needed.
        begun: A member and how many messages it has had in its turn. It counts only if that member comes first.
        used_of: Returns how many messages any other member has had in a turn that was interrupted.
    """

    def __init__(
        self,
        members: Iterator[ReadyLane],
        begun: tuple[_Lane, int] | None = None,
        used_of: Callable[[_Lane], int] | None = None,
    ) -> None:
        self.filled: dict[_Lane, ReadyLane] = {}
        """The members that were read and are not known to be empty."""
        self._planned: dict[_Lane, int] = {}
        """How many messages the rounds so far have asked of each member."""
        self._unread = members
        self._begun = begun
        self._used_of = used_of
        self._waiting: deque[_Lane] = deque()
        """The members that have had a turn. They go again once all have been read."""
        self._current: tuple[_Lane, int] | None = None
        """The member in whose turn the last plan has ended, and how many messages it has had."""
        self._plan: list[tuple[_Lane, int]] = []
        """For each message of this round, its member, and how many messages precede it in its turn."""
        self._shares: dict[_Lane, int] = {}

    def plan(self, room: int) -> dict[_Lane, int]:
        """Plan a round of `room` messages, and return the share of each member. It is empty if all members are."""
        plan: list[tuple[_Lane, int]] = []
        shares: dict[_Lane, int] = {}
        while len(plan) < room and (turn := self._current or self._next_turn()):
            key, used = turn
            plan.append(turn)
            shares[key] = shares.get(key, 0) + 1
            self._planned[key] += 1

            member = self.filled[key]
            self._current = None
            if self._planned[key] >= member.size:
                del self.filled[key]
            elif used + 1 < member.weight:
                self._current = key, used + 1
            else:
                self._waiting.append(key)

        self._plan = plan
        self._shares = shares
        return shares

    def _next_turn(self) -> tuple[_Lane, int] | None:
        for member in self._unread:
            self.filled[member.key] = member
            self._planned[member.key] = 0
            begun, self._begun = self._begun, None
            if begun is not None and begun[0] == member.key:
                return begun
            return member.key, self._used_of(member.key) if self._used_of else 0

        while self._waiting:
            key = self._waiting.popleft()
            if key in self.filled:
                return key, 0
        return None

    def receive(self, rows: Mapping[_Lane, Sequence[_Row]]) -> list[tuple[_Lane, int, _Row]]:
        """End the round with what each member has delivered. Return the plan without its gaps, with a row each."""
        for key, share in self._shares.items():
            if len(rows[key]) < share:
                self.filled.pop(key, None)
        if self._current is not None and self._current[0] not in self.filled:
            self._current = None

        left = {key: iter(rows[key]) for key in self._shares}
        return [(key, used, row) for key, used in self._plan if (row := next(left[key], None)) is not None]


class KeyedClaim(Generic[_Lane, _Row]):
    """The keyed side of one claim from one source.

    The store calls `plan` and `receive` in turn, until it has enough or the plan is empty, and then `end`. A plan
    consists of parts, each of which is a lane with one of its sublanes, or with None if it has none.

    Args:
        lanes: The lanes with ready messages, once around from `KeyedTurns.last`.
        read_sublanes: Returns a page of the sublanes of each of these lanes, in the order of that page.
        id_of: Returns the id with which the message of a row would be given back.
    """

    def __init__(
        self,
        turns: KeyedTurns[_Lane],
        source: Hashable,
        lanes: Iterator[ReadyLane],
        read_sublanes: Callable[[Mapping[_Lane, SublanePage]], Mapping[_Lane, Sequence[int]]],
        id_of: Callable[[_Row], int | str],
    ) -> None:
        self._turns = turns
        self._source = source
        self._read_sublanes = read_sublanes
        self._id_of = id_of

        if turns.rounds.by_limit:
            lanes = self._unserved_first(lanes)
        used_of = self._used_before_interruption if turns.interrupted else None
        self._lanes: _Circle[_Lane, _Row] = _Circle(self._noting_nested(lanes), turns.begun.get(source), used_of)
        self._nested: set[_Lane] = set()
        """The lanes read so far that have sublanes."""
        self._sublanes: dict[_Lane, _Circle[int, _Row]] = {}
        self._dealt: list[tuple[_Lane, int, _Row]] = []

        # A lane is not empty because one of its sublanes is. So a round of the lanes lasts until each has its share
        # or has no sublane left, which may take several plans.
        self._owed: dict[_Lane, int] = {}
        self._received: dict[_Lane, list[_Row]] = {}
        self._sublane_shares: dict[_Lane, dict[int, int]] = {}

    def _used_before_interruption(self, lane: _Lane) -> int:
        return self._turns.interrupted.get((self._source, lane), 0)

    def _unserved_first(self, lanes: Iterator[ReadyLane]) -> Iterator[ReadyLane]:
        """Yield the lanes, but those last that have had their turn in the round of their limit."""
        begun = self._turns.begun.get(self._source)
        passed: list[ReadyLane] = []
        for lane in lanes:
            is_in_turn = begun is not None and begun[0] == lane.key
            if not is_in_turn and self._turns.rounds.passes_over(self._source, lane.key):
                passed.append(lane)
            else:
                yield lane
        yield from passed

    def _noting_nested(self, lanes: Iterator[ReadyLane]) -> Iterator[ReadyLane]:
        for lane in lanes:
            if lane.has_sublanes:
                self._nested.add(lane.key)
            yield lane

    def plan(self, room: int) -> dict[tuple[_Lane, int | None], int]:
        """Return how many messages to take from each part, `room` in all at most, or nothing if all lanes are empty."""
        while True:
            if not self._owed:
                self._owed = dict(self._lanes.plan(room))
                self._received = {lane: [] for lane in self._owed}
            if not self._owed:
                return {}

            if self._nested:
                self._open_sublanes()
            if parts := self._parts():
                return parts
            self.receive({})

    def _open_sublanes(self) -> None:
        """Read the first sublanes of the lanes that are new in this round, all in one request."""
        pages = {
            lane: SublanePage(self._turns.next_sublanes.get((self._source, lane), 0), share)
            for lane, share in self._owed.items()
            if lane in self._nested and lane not in self._sublanes
        }
        found = self._read_sublanes(pages) if pages else {}
        for lane, page in pages.items():
            self._sublanes[lane] = _Circle(self._once_around(lane, page, found[lane]))

    def _once_around(self, lane: _Lane, start: SublanePage, found: Sequence[int]) -> Iterator[ReadyLane]:
        """Yield each sublane of a lane. `found` is the first page, and later ones are longer."""
        page = start
        place = (False, -1)
        while True:
            for sublane in found:
                if start.place_of(sublane) <= place:
                    return
                place = start.place_of(sublane)
                yield ReadyLane(sublane)

            if len(found) < page.count_max:
                return
            page = SublanePage(found[-1] + 1, page.count_max * _PAGE_GROWTH)
            found = self._read_sublanes({lane: page})[lane]

    def _parts(self) -> dict[tuple[_Lane, int | None], int]:
        parts: dict[tuple[_Lane, int | None], int] = {}
        for lane, owed in self._owed.items():
            if lane in self._sublanes:
                shares = self._sublane_shares[lane] = self._sublanes[lane].plan(owed)
                parts |= {(lane, sublane): share for sublane, share in shares.items()}
            else:
                parts[lane, None] = owed
        return parts

    def receive(self, rows: Mapping[tuple[_Lane, int | None], Sequence[_Row]]) -> None:
        """Accept the rows that the parts of the last plan have delivered, each with its oldest first."""
        if not self._owed:
            return

        still_owed: dict[_Lane, int] = {}
        for lane, owed in self._owed.items():
            if lane not in self._sublanes:
                self._received[lane] += rows.get((lane, None), ())
            elif shares := self._sublane_shares[lane]:
                count = self._receive_sublanes(lane, {sublane: rows.get((lane, sublane), ()) for sublane in shares})
                if count < owed:
                    still_owed[lane] = owed - count

        self._owed = still_owed
        if not still_owed:
            self._dealt += self._lanes.receive(self._received)

    def _receive_sublanes(self, lane: _Lane, rows: Mapping[int, Sequence[_Row]]) -> int:
        """Add the rows of a lane's sublanes to this round, and return their number."""
        dealt = self._sublanes[lane].receive(rows)
        for sublane, _, row in dealt:
            self._received[lane].append(row)
            self._turns.sublane_of[self._id_of(row)] = sublane

        if dealt:
            last_sublane, _, _ = dealt[-1]
            # A new entry is the last to be forgotten.
            self._turns.next_sublanes.pop((self._source, lane), None)
            self._turns.next_sublanes[self._source, lane] = last_sublane + 1
        return len(dealt)

    def end(self) -> list[_Row]:
        """Return the rows in the order of their delivery, and record where the next claim goes on."""
        assert not self._owed, "a round has not ended, so its rows would be left out"
        if not self._dealt:
            return []

        turns = self._turns
        lane, used, _ = self._dealt[-1]
        turns.end_turn(self._source, lane)
        if turns.interrupted:
            for served, _, _ in self._dealt:
                turns.interrupted.pop((self._source, served), None)
        turn_goes_on = lane in self._lanes.filled and used + 1 < self._lanes.filled[lane].weight
        if turn_goes_on:
            turns.continue_turn(self._source, lane, used + 1)

        if turns.rounds.by_limit:
            for served, used_before, _ in self._dealt:
                turns.rounds.note_served(self._source, served, begins_turn=not used_before)
            if turn_goes_on:  # the round must not end before this turn does
                turns.rounds.give_back(self._source, lane)

        turns.used_before |= {self._id_of(row): used for _, used, row in self._dealt if used}
        for remembered in (turns.interrupted, turns.used_before, turns.sublane_of, turns.next_sublanes):
            forget_oldest(remembered)
        return [row for _, _, row in self._dealt]
