"""Claims from lanes. Nothing is stored for a lane: a claim steps from one lane to the next in an index of the messages.

A *lane* is the part of a queue with the messages of one key, such as a customer. The lanes take turns, so that one with
many messages does not delay the others. An *ordered* lane also delivers only one message at a time. A message's
*precedence* is its priority, with the smallest number first. A claim passes over the lanes that an operator has
*paused*, and over those that this consumer has chosen to *skip*.

A ready message with a lane has the state `IN_LANE`, so the statements for other messages never read past it. The claim
of an ordered message sets its ``held_lane``. That column is unique, so of two claims that see different first messages,
as after a late commit, one fails and is repeated.

Within a precedence, a claim alternates between two *sides*, each of which gets half of the messages:

- The *keyed* side has the unordered lanes, which get equal shares of its half.
- The *nameless* side, or nameless turn, has the messages without a lane, which are called *plain*. Where a lane's name
  is expected, "" stands for this side.

The rows of ordered lanes are stored with a precedence of their own, `ORDERED_PRECEDENCE`, but a consumer serves them
together with one ordinary precedence, on the nameless side. A claim reads the first messages of the next ordered lanes,
compares them with the plain messages, and takes the oldest.

A *level* is a precedence, and a lane's *head* is its first ready message. An ordered lane is *held up* while an earlier
message of it is claimed, parked or delayed. A *walk* goes through the lanes of one precedence in the order of their
names, starting after the lane that was served last. It reads their heads a *page* at a time.

A consumer that has had to pass over many lanes that are held up, paused or skipped keeps a *shortlist* for a while: the
names of the lanes that are not held up. Its walks then read only those lanes, and the ones that get new messages.

A claim that returns fewer messages than it asked for has usually taken all that no other claim has locked. It may have
*left* some if it has met ordered lanes, passed over paused or skipped ones, or read a shortlist. Only then is the queue polled.
"""

# ruff: noqa: S608 - the statements hold only our own names

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import groupby, islice, starmap
from operator import attrgetter
from typing import Any, NamedTuple

import sqlalchemy as sa

from celeriac._core.model.message import Priority
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.lanes import HEADS_COMPARED, Alternation
from celeriac.adapters.base.priorities import LEVELS, priority_level
from celeriac.adapters.sql.database import BATCH_ROWS, Database, Row
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL
from celeriac.adapters.sql.schema import (
    DELAYED,
    IN_LANE,
    ORDERED_PRECEDENCE,
    READY,
    UNORDERED,
    message,
    paused_lane,
    paused_queue,
)
from celeriac.adapters.sql.statements import StatementReply, fetch, fetch_and_commit, is_pipelined, submit

m = message.c

unindexed_queue = sa.func.coalesce(m.queue, "")
"""The column ``queue`` in a form that no index serves, for statements that find their rows by another column.

A comparison with the column itself would imply that the queue is not NULL. That is the condition of a partial index,
and PostgreSQL might then read the whole of that index.
"""
PASSED_MAX = 500
"""A claim that passes over more lanes than this makes a shortlist."""
SHORTLIST_PER_LANE_S = 0.0002
"""The life of a shortlist for each lane that it leaves out: about twenty times as long as it takes to pass over one."""
_LISTED_MIN = 50
_PAGE_MIN = 4
_PAGE_MAX = 20_000
_PAGE_GROWTH = 8
_UNION_MAX = 200
_AFTER_ALL = "\x7f"
"""Sorts after every character in the name of a lane."""
_HELD_UP = 0
"""What `_PAGE` returns as the ``first_id`` of an ordered lane from which no message can be claimed now."""

# The statements below are templates. `_names` supplies the parts in braces that depend on the database, such as {table}
# and the index hints {by_order} and {by_lane}. The parameter :source is the queue, :level is a precedence, :after is
# the name of the lane after which a page begins, and :count is the size of the page.
_LEVEL = """(SELECT precedence FROM {{table}} {{by_order}} WHERE state = {state} AND queue = :source AND precedence {range}
    ORDER BY precedence {order} LIMIT 1) AS {name}"""
_FROM_LEVEL = f"BETWEEN :level AND {LEVELS - 1}"
_LEVELS = [
    "SELECT EXISTS (SELECT 1 FROM {paused} WHERE queue = :source) AS is_paused",
    "EXISTS (SELECT 1 FROM {paused_lanes} WHERE queue = :source) AS has_paused_lanes",
    "(SELECT max(id) FROM {table}) AS last_id",
    _LEVEL.format(name="first_in_lanes", state=IN_LANE, range=_FROM_LEVEL, order="ASC"),
    _LEVEL.format(name="first_plain", state=READY, range=_FROM_LEVEL, order="ASC"),
    _LEVEL.format(name="last_in_lanes", state=IN_LANE, range=_FROM_LEVEL, order="DESC"),
    _LEVEL.format(name="last_plain", state=READY, range=_FROM_LEVEL, order="DESC"),
    f"""(SELECT id FROM {{table}} {{by_order}} WHERE state = {IN_LANE} AND queue = :source AND precedence {_FROM_LEVEL}
    ORDER BY precedence DESC, {{position}} DESC LIMIT 1) AS last_id_in_lanes""",
    _LEVEL.format(name="ordered", state=IN_LANE, range=f">= {ORDERED_PRECEDENCE}", order="ASC"),
]
"""One row with the first and last precedence, from ``level`` on, that has ready messages with and without a lane.

``last_id_in_lanes`` is the newest in the lanes of ``last_in_lanes``. ``ordered`` is NULL unless an ordered lane has one.
"""
# Statistics describe the average lane. A plan that sorts is good for that one, and reads the whole of a long one.
_PLAN_SETTINGS = {"enable_sort": "off", "enable_seqscan": "off", "jit": "off", "plan_cache_mode": "force_generic_plan"}

_AT_LEVEL = "queue = :source AND precedence = :level"
_EARLIER = "lane <= :after"
_IN_LANES = f"{{table}} {{by_lane}} WHERE state = {IN_LANE} AND {_AT_LEVEL}"
_HEADS = f"SELECT lane, lane_rank, id FROM {_IN_LANES}"
_FIRST = "ORDER BY lane, lane_rank, id LIMIT 1"
_STEPS = f"""(WITH RECURSIVE step AS (
    ({_HEADS} AND {{among}} {_FIRST})
    UNION ALL SELECT found.* FROM step, LATERAL ({_HEADS} AND lane > step.lane AND {{bound}} {_FIRST}) AS found
) SELECT * FROM step)"""
"""PostgreSQL's query for the heads of consecutive lanes. Each step of the recursion looks up the next lane."""
_NAMED = f"""SELECT found.* FROM unnest(CAST(:names AS text[])) AS listed(name),
    LATERAL ({_HEADS} AND lane = listed.name {_FIRST}) AS found"""
"""PostgreSQL's query for the heads of the lanes in ``names``."""
_GROUPS = f"""SELECT * FROM (
    SELECT lane, lane_rank, min(id) AS id FROM {_IN_LANES} AND {{among}}
    GROUP BY state, queue, precedence, lane, lane_rank ORDER BY state, queue, precedence, lane, lane_rank {{limit}}
) AS grouped"""
"""What the other databases use in place of `_STEPS` and `_NAMED`. It returns a row for each lane and rank.

MySQL cannot start a range of an index at a value from another row, but it can jump from one group to the next.
"""
_PAGE = f"""
SELECT lane, lane_rank, CASE WHEN lane_rank < {UNORDERED} THEN coalesce(
    (SELECT CASE WHEN state = {IN_LANE} THEN id ELSE 0 END
        FROM {{table}} {{by_held_lane}} WHERE held_lane = head.lane AND {{unindexed_queue}} = :source),
    (SELECT CASE WHEN (lane_rank, id) < (head.lane_rank, head.id) THEN 0 END
        FROM {{table}} {{by_lane}} WHERE state = {DELAYED} AND {_AT_LEVEL} AND lane = head.lane
        ORDER BY lane_rank, id LIMIT 1),
    head.id
) END AS first_id FROM ({{heads}}) AS head
"""
"""A page of lanes, whose heads come from one of the three queries above.

``first_id`` is NULL for an unordered lane. For an ordered lane, it is the id of the message that can be claimed, or 0
if the lane is held up. The three arguments of ``coalesce`` are the three cases:

- A message holds the lane. It can be claimed if it is ready again, and otherwise the lane is held up.
- A delayed message precedes the head, so the lane is held up.
- Otherwise the head can be claimed.
"""
_NEW = f"""SELECT id, lane FROM {{table}} {{by_order}} WHERE state = {IN_LANE} AND {_AT_LEVEL} AND {{position}} > :last_id
ORDER BY {{position}} LIMIT {BATCH_ROWS}"""

_OF_LANE = f"SELECT id FROM {_IN_LANES} AND lane = {{name}} AND lane_rank >= {UNORDERED} ORDER BY lane_rank, id"
_OF_NO_LANE = f"SELECT id FROM {{table}} {{by_order}} WHERE state = {READY} AND {_AT_LEVEL} ORDER BY {{position}}"
_CHOSEN = f"""
ARRAY(
    SELECT found.id FROM unnest(CAST(:names AS text[]), CAST(:shares AS integer[])) AS turn(name, share),
    LATERAL ({_OF_LANE.replace("{name}", "turn.name")} LIMIT share {{lock}}) AS found
) || ARRAY({_OF_NO_LANE} LIMIT :plain_share {{lock}})
"""
"""PostgreSQL's array of the ids to claim: a share from each unordered lane in ``names``, and ``plain_share`` others."""


class _Head(NamedTuple):
    """A lane that has a ready message."""

    name: str
    first_id: int | None
    """For an ordered lane, the id of the message that can be claimed, or `_HELD_UP`. Otherwise None."""


class _PageStart(NamedTuple):
    """The parameters that tell the pages of one queue apart."""

    level: int
    after: str
    count_max: int

    def values(self) -> Row:
        return {"level": self.level, "after": self.after, "count": self.count_max}


@dataclass
class _Shortlist:
    """The lanes that are not known to be empty or held up."""

    names: set[str]
    until: float
    """The monotonic time at which all lanes are read again, because others may have freed one or returned a message."""
    last_id: int
    """The lanes of later messages have yet to be added."""


class _Walk:
    """One pass through the lanes of a precedence, which notes what it has seen."""

    def __init__(self, lanes: Iterator[_Head], skipped: frozenset[str]) -> None:
        self._lanes = lanes
        self._skipped = skipped
        self._offering = 0
        """The number of lanes seen from which a message can be claimed."""
        self.passed = 0
        """The number of lanes seen that are held up or skipped."""
        self.not_held: set[str] = set()
        """The lanes seen that are not held up, including skipped ones. They would make up a shortlist."""

    def _offers(self, head: _Head) -> bool:
        """Return whether a message can be claimed from a lane, and record the lane in the counts and in `not_held`."""
        is_held_up = head.first_id == _HELD_UP
        if not is_held_up:
            self.not_held.add(head.name)
        offers = not is_held_up and head.name not in self._skipped
        self._offering += offers
        self.passed += not offers
        return offers

    def offering(self) -> Iterator[_Head]:
        """Yield the lanes from which a message can be claimed."""
        return filter(self._offers, self._lanes)

    def finish(self) -> bool:
        """Read the remaining lanes for a shortlist. Give up and return False once most of them offer a message."""
        return all(not self._offers(head) or self._offering <= self.passed for head in self._lanes)


class _NamelessTurn:
    """The turn that the messages without a lane share with the ordered lanes, the oldest first.

    Args:
        heads: The ordered lanes to compare. They are read only if this turn comes.
        read_plain_ids: Returns the ids of the next messages without a lane, or is None if there are none.
    """

    def __init__(self, heads: Iterator[_Head], read_plain_ids: Callable[[], Iterable[int]] | None) -> None:
        self._heads = heads
        self._read_plain_ids = read_plain_ids
        self.last_compared: str | None = None
        """The name of the last ordered lane that was read. The next claim continues after it."""

    @cached_property
    def waiting(self) -> list[_Head]:
        """The messages that have not been chosen yet, oldest first. `choose` removes messages from this cached list.

        A message without a lane appears as a `_Head` with the name "". If there are no ordered lanes, the list is
        empty, because the messages without a lane then get the whole share and need not be compared.
        """
        heads = list(self._heads)
        if not heads:
            return []
        self.last_compared = heads[-1].name
        if self._read_plain_ids is not None:
            heads += [_Head("", key) for key in self._read_plain_ids()]
        return sorted(heads, key=attrgetter("first_id"))

    def choose(self, share: int) -> Row:
        """Return the parameters that claim the next `share` messages."""
        chosen = self.waiting[:share] if share else []
        if chosen:
            del self.waiting[:share]
        first_ids = [head.first_id for head in chosen if head.name]
        plain_share = 0 if self._read_plain_ids is None else share - len(first_ids)
        return {"first_ids": first_ids, "plain_share": plain_share}


def _turn_of(precedence: int, lane: str | None) -> str:
    """Return the name of the turn in which a message is claimed."""
    return "" if lane is None or precedence == ORDERED_PRECEDENCE else lane


def _share_out(
    lanes: Iterator[_Head],
    nameless: _NamelessTurn | None,
    limit: int,
    keyed_share: int,
    take: Callable[[Mapping[str, int]], Sequence[Any]],
) -> tuple[list[Any], list[Any]]:
    """Claim `limit` messages, `keyed_share` of them in equal shares from the next lanes. A side gets what the other leaves.

    A lane may have fewer messages than its share, so the claim goes in rounds. Each round shares out what is left
    among further lanes and the `unfinished` ones, which have filled their shares so far. The nameless turn gets the
    rest, until it has nothing more. `take` claims the shares of one round, which it is given by the name of the lane.

    Returns:
        The rows of the nameless turn, and those of the lanes, interleaved.
    """
    taken: dict[str, list[Any]] = {"": []}
    unfinished: list[str] = []
    while limit:
        keyed_room = limit if nameless is None else min(limit, keyed_share)
        serving = [head.name for head in islice(lanes, keyed_room)]
        taken |= {name: [] for name in serving if name not in taken}
        # The lanes that have had less go first, so that an uneven rest does not favour the same ones again.
        serving = sorted(unfinished + serving, key=lambda name: len(taken[name]))
        if not serving and nameless is None:
            break

        shares = _shares(serving[:keyed_room], keyed_room)
        shares[""] = limit - sum(shares.values())
        rows = sorted(take(shares), key=attrgetter("id"))

        counts = Counter[str]()
        for row in rows:
            name = _turn_of(row.precedence, row.lane)
            taken[name].append(row)
            counts[name] += 1

        limit -= len(rows)
        keyed_share -= len(rows) - counts[""]
        unfinished = [name for name in serving if counts[name] >= shares.get(name, 0)]
        # Another consumer may have locked the oldest ordered messages, so a short share alone does not end the turn.
        if nameless is not None and counts[""] < shares[""] and not nameless.waiting:
            nameless = None

    plain = taken.pop("")
    return plain, _interleaved(taken.values())


def _interleaved(shares: Iterable[Sequence[Any]]) -> list[Any]:
    numbered = [each for rows in shares for each in enumerate(rows)]
    return [row for _, row in sorted(numbered, key=lambda each: each[0])]


def _shares(names: Sequence[str], limit: int) -> dict[str, int]:
    if not names:
        return {}
    each, rest = divmod(limit, len(names))
    return {name: each + (number < rest) for number, name in enumerate(names)}


def _just_before(name: str) -> str:
    """Return a text after which the lane with this name comes next.

    For the lane ``acme``, that is ``acmd`` followed by `_AFTER_ALL`.
    """
    return name[:-1] + chr(ord(name[-1]) - 1) + _AFTER_ALL


class LaneClaims:
    """One consumer's turns through the lanes.

    Args:
        mark: The statement that claims messages, without a condition.
        delivered: The columns of a delivery.
        ordered_priority: The priority of ordered lanes.
    """

    def __init__(self, db: Database, mark: sa.Update, delivered: Sequence[Any], ordered_priority: Priority) -> None:
        self.queues: set[str] = set()
        """The queues that had ready messages in lanes when they were last read."""
        self.left_in: set[str] = set()
        """The queues in which a claim may have left messages. The caller removes a queue before it claims from it."""
        self.skipped: frozenset[str] = frozenset()
        """The lanes that this consumer leaves out of its claims. `SqlLanes.skip_lanes` sets them."""

        self._last: dict[tuple[str, int], str] = {}
        """By queue and precedence, the lane that was served last."""
        self._given_back: set[tuple[str, int]] = set()
        """The keys of `_last` in which a turn was given back since the last claim."""
        self._sides: defaultdict[tuple[str, int], Alternation] = defaultdict(Alternation)
        self._shortlists: dict[tuple[str, int], _Shortlist] = {}
        self._paged: dict[str, set[int]] = {}
        """By queue, the precedences whose lanes the last claim has read."""
        self._read_ahead: dict[_PageStart, StatementReply] = {}
        """The pages that `_submit_first_pages` has asked for before the claim knew whether it needs them."""

        self._ordered_level = LEVELS - 1 - priority_level(ordered_priority)
        """The ordinary precedence together with which the ordered lanes are served."""
        self._is_postgresql = db.family == POSTGRESQL
        self._names = _names(db)

        settings = [f"set_config('{name}', '{value}', true)" for name, value in _PLAN_SETTINGS.items()]
        self._levels = self._text(", ".join([*_LEVELS, *(settings if self._is_postgresql else ())]))
        steps = partial((_STEPS if self._is_postgresql else _GROUPS).format, limit="LIMIT :count", **self._names)
        later = steps(among="lane > :after", bound="true")
        earlier = steps(among=_EARLIER, bound=_EARLIER)
        limit = " LIMIT :count" if self._is_postgresql else ""
        self._page = self._text(_PAGE, heads=f"{later} UNION ALL {earlier}{limit}")
        named = (_NAMED if self._is_postgresql else _GROUPS).format(among="lane IN :names", limit="", **self._names)
        self._named = self._text(_PAGE, heads=named).bindparams(
            sa.bindparam("names", expanding=not self._is_postgresql)
        )

        self._unlocked = self._text("SELECT " + _CHOSEN.replace("{lock}", ""))
        self._new = self._text(_NEW)
        self._paused = self._text("SELECT lane FROM {paused_lanes} WHERE queue = :source")
        self._plain_ids = self._text(f"{_OF_NO_LANE} LIMIT :limit")

        is_first = db.among(m.id, "first_ids")
        # Adding to a column keeps the planner from using an index on it.
        is_waiting = (m.state + 0 == IN_LANE, unindexed_queue == sa.bindparam("source"))
        self._firsts = sa.select(m.id).where(is_first, *is_waiting).with_for_update(skip_locked=True)
        mark = mark.values(held_lane=sa.case((is_first, m.lane), else_=m.held_lane))
        firsts = sa.func.array(self._firsts.correlate(None).scalar_subquery())
        self._claim = mark.where(m.id == sa.any_(firsts.op("||")(self._text(_CHOSEN)))).returning(m.lane, *delivered)
        self._mark = mark.where(db.among(m.id, "ids"))
        self._delivered = sa.select(m.lane, *delivered).where(db.among(m.id, "ids"))

    def _text(self, statement: str, **parts: str) -> sa.TextClause:
        return sa.text(statement.format(**self._names, **parts))

    def claim(self, conn: sa.Connection, values: Row, *, is_last: bool) -> list[Any] | None:
        """Claim messages in the caller's transaction. Return their rows, or None if the queue has no lanes any more.

        `values` are those of `messages.claim_parameters`. With `is_last`, the caller runs no further statement, so that
        the claim may commit.
        """
        # Each pass finds the first precedence from `level` on that has ready messages, and claims there.
        rows: list[Any] = []
        level = 0
        while level < LEVELS and len(rows) < values["limit"]:
            reply = submit(conn, self._levels, values | {"level": level})
            if level == 0:
                self._submit_first_pages(conn, values)
            (found,) = reply.all()

            has_lanes = found.first_in_lanes is not None or found.ordered is not None
            if level == 0 and not has_lanes:
                self.queues.discard(values["source"])
                return None

            ends = (found.first_in_lanes, found.first_plain, found.last_in_lanes, found.last_plain)
            levels: set[int] = {each for each in ends if each is not None}
            if found.ordered is not None and level <= self._ordered_level:
                levels.add(self._ordered_level)
            if found.is_paused or not levels:
                break

            level = min(levels)
            at_level = values | {"level": level, "limit": values["limit"] - len(rows), "last_id": found.last_id or 0}
            rows += self._claim_at_level(conn, at_level, found, is_last=is_last and level == max(levels))
            if level == max(levels):
                break
            level += 1
        return rows

    def _submit_first_pages(self, conn: sa.Connection, values: Row) -> None:
        """Ask for the pages that a claim like the last one needs, if that takes no round trip."""
        queue = values["source"]
        levels = self._paged.pop(queue, ())
        self._read_ahead = {}
        if not is_pipelined(conn):
            return

        for level in levels:
            limit = values["limit"]
            if level == ORDERED_PRECEDENCE:
                limit += HEADS_COMPARED
            start = _first_page(level, self._last.get((queue, level), ""), limit)
            self._read_ahead[start] = submit(conn, self._page, values | start.values())

    def note_freed(self, lanes: Iterable[tuple[str, str]]) -> None:
        """Make the next claims look at these ordered lanes, each given with its queue."""
        for queue, name in lanes:
            if shortlist := self._shortlists.get((queue, ORDERED_PRECEDENCE)):
                shortlist.names.add(name)

    def give_back(self, queue: str, precedence: int, lane: str) -> None:
        """Undo the turn of a message that was released before it started, so that its side and its lane go next.

        If several messages are given back between two claims, the first of them decides.
        """
        shortlist = self._shortlists.get((queue, precedence))
        if shortlist and lane:
            shortlist.names.add(lane)

        level = self._ordered_level if precedence == ORDERED_PRECEDENCE else precedence
        key = queue, level
        is_keyed = bool(_turn_of(precedence, lane))
        self._sides[key].give_back(is_keyed=is_keyed)
        if is_keyed and key not in self._given_back:
            self._given_back.add(key)
            self._last[key] = _just_before(lane)

    def _claim_at_level(self, conn: sa.Connection, values: Row, found: Any, *, is_last: bool) -> list[Any]:
        """Claim messages of one precedence. `found` is the row of `_LEVELS`."""
        queue = values["source"]
        level = values["level"]
        has_plain = found.first_plain == level
        has_ordered = found.ordered is not None and level == self._ordered_level
        of_ordered = values | {"level": ORDERED_PRECEDENCE, "limit": values["limit"] + HEADS_COMPARED}
        if found.last_in_lanes == level:
            values = values | {"last_id": found.last_id_in_lanes}

        closed = self.skipped.union(conn.scalars(self._paused, values)) if found.has_paused_lanes else self.skipped
        walk = self._begin_walk(conn, values, closed, has_lanes=found.first_in_lanes == level)
        ordered_walk = self._begin_walk(conn, of_ordered, closed, has_lanes=has_ordered)
        nameless = _NamelessTurn(
            heads=islice(ordered_walk.offering(), of_ordered["limit"]),
            read_plain_ids=partial(conn.scalars, self._plain_ids, values) if has_plain else None,
        )

        sides = self._sides[queue, level]
        may_commit = is_last and not has_plain and found.first_in_lanes != level
        plain, keyed = _share_out(
            lanes=walk.offering(),
            nameless=nameless if has_plain or has_ordered else None,
            limit=values["limit"],
            keyed_share=sides.keyed_share(values["limit"]),
            take=partial(self._take, conn, values, nameless, may_commit),
        )

        if keyed:
            self._last[queue, level] = keyed[-1].lane
            self._given_back.discard((queue, level))
        if nameless.last_compared is not None:
            self._last[queue, ORDERED_PRECEDENCE] = nameless.last_compared
        self._end_walk(walk, values)
        self._end_walk(ordered_walk, of_ordered)

        has_passed_closed_lanes = walk.passed > 0
        has_shortlist = (queue, level) in self._shortlists
        if has_ordered or has_passed_closed_lanes or has_shortlist:
            self.left_in.add(queue)
        return sides.take_turns(plain, keyed)

    def _begin_walk(self, conn: sa.Connection, values: Row, closed: frozenset[str], *, has_lanes: bool) -> _Walk:
        """Begin a pass through the lanes of a precedence. `closed` has those that are skipped or paused."""
        key = values["source"], values["level"]
        start = self._last.get(key, "")
        if key in self._shortlists and time.monotonic() >= self._shortlists[key].until:
            del self._shortlists[key]
        if not has_lanes:
            return _Walk(iter(()), closed)
        if key in self._shortlists:
            return _Walk(self._listed(conn, values, start, self._shortlists[key]), closed)
        return _Walk(self._all(conn, values, start), closed)

    def _end_walk(self, walk: _Walk, values: Row) -> None:
        """Make a shortlist if the walk has passed over many lanes."""
        key = values["source"], values["level"]
        if key not in self._shortlists and walk.passed > PASSED_MAX and walk.finish():
            until = time.monotonic() + walk.passed * SHORTLIST_PER_LANE_S
            self._shortlists[key] = _Shortlist(walk.not_held, until, values["last_id"])

    def _all(self, conn: sa.Connection, values: Row, start: str) -> Iterator[_Head]:
        """Yield each lane that has a ready message, once around from `start`. The pages grow, so that there are few."""
        self._paged.setdefault(values["source"], set()).add(values["level"])
        wanted = _first_page(values["level"], start, values["limit"])
        after = start
        has_wrapped = False

        while True:
            reply = self._read_ahead.pop(wanted, None) or submit(conn, self._page, values | wanted.values())
            page = _in_turn_order(reply.all(), after)[: wanted.count_max]
            for name, first_id in _heads(page):
                # Turns go through the names after `start`, and then wrap around to the others. The pair gives a
                # lane's place in that order. If it does not advance, the walk has come full circle.
                if (name <= start, name) <= (has_wrapped, after):
                    return
                after = name
                has_wrapped = name <= start
                yield _Head(name, first_id)

            if len(page) < wanted.count_max:
                return
            wanted = _PageStart(wanted.level, after, min(wanted.count_max * _PAGE_GROWTH, _PAGE_MAX))

    def _listed(self, conn: sa.Connection, values: Row, start: str, shortlist: _Shortlist) -> Iterator[_Head]:
        """Yield the lanes of a shortlist and those with new messages. Those that offer nothing leave the list."""
        if values["last_id"] > shortlist.last_id:
            for key, name in conn.execute(self._new, values | {"last_id": shortlist.last_id}):
                shortlist.names.add(name)
                shortlist.last_id = key
        names = sorted(shortlist.names - self.skipped, key=lambda name: (name <= start, name))
        for some in batched(names, max(values["limit"], _LISTED_MIN)):
            page = fetch(conn, self._named, values | {"after": start, "names": list(some)})
            heads = dict(_heads(_in_turn_order(page, start)))
            shortlist.names.difference_update([name for name in some if heads.get(name, _HELD_UP) == _HELD_UP])
            yield from starmap(_Head, heads.items())

    def _take(
        self, conn: sa.Connection, values: Row, nameless: _NamelessTurn, may_commit: bool, shares: Mapping[str, int]
    ) -> Sequence[Any]:
        """Claim the shares of one round of `_share_out`, and return their rows.

        `may_commit` is true if this precedence has only ordered lanes, and the caller runs no statement after the
        claim. On PostgreSQL, the round that takes the last message of `nameless` then commits in the same round trip.
        """
        named = {name: share for name, share in shares.items() if name}
        values = values | nameless.choose(shares.get("", 0))
        if not (named or values["first_ids"] or values["plain_share"]):
            return ()

        if self._is_postgresql:
            run = fetch_and_commit if may_commit and not nameless.waiting else fetch
            return run(conn, self._claim, values | {"names": list(named), "shares": list(named.values())})

        ids = list(conn.scalars(self._firsts, values)) if values["first_ids"] else []
        ids += self._ids_of_shares(conn, values, {**named, "": values["plain_share"]}, self._names["lock"])
        if not ids:
            return ()

        conn.execute(self._mark, {name: values[name] for name in ("first_ids", "owner_id", "lease_s")} | {"ids": ids})
        return conn.execute(self._delivered, {"ids": ids}).all()

    def _ids_of_shares(self, conn: sa.Connection, values: Row, shares: Mapping[str, int], lock: str) -> list[int]:
        """Return the ids of the first messages of each lane, where "" stands for those without one."""
        ids: list[int] = []
        for some in batched([(name, share) for name, share in shares.items() if share], _UNION_MAX):
            parts = [
                f"SELECT id FROM ({_OF_LANE.replace('{name}', f':name{at}') if name else _OF_NO_LANE} "
                f"LIMIT {share} {lock}) AS found"
                for at, (name, share) in enumerate(some)
            ]
            names = {f"name{at}": name for at, (name, _) in enumerate(some)}
            ids += conn.scalars(self._text(" UNION ALL ".join(parts)), values | names)
        return ids

    def next_ids(self, conn: sa.Connection, queue: str, limit: int) -> list[int]:
        """Return the ids of an equal share of `limit` from the lanes of each precedence, without locking them.

        It changes no turn, so any thread may call it. The settings of the planner need a transaction.
        """
        values: Row = {"source": queue, "level": 0, "after": "", "count": limit, "plain_share": 0}
        found = conn.execute(self._levels, values).one()

        ids: list[int] = []
        if found.ordered is not None:
            page = conn.execute(self._page, values | {"level": ORDERED_PRECEDENCE})
            ids += [row.first_id for row in page if row.first_id]

        while found.first_in_lanes is not None and len(ids) < 2 * limit:
            values["level"] = found.first_in_lanes
            shares = _shares(conn.scalars(self._page, values).all(), limit)
            if self._is_postgresql:
                ids += conn.scalar(self._unlocked, values | {"names": list(shares), "shares": list(shares.values())})
            else:
                ids += self._ids_of_shares(conn, values, shares, lock="")
            found = conn.execute(self._levels, values | {"level": found.first_in_lanes + 1}).one()
        return ids


def _names(db: Database) -> dict[str, str]:
    """Return the parts of the statements that depend on the database."""
    preparer = db.url.get_dialect()(paramstyle="named").identifier_preparer  # type: ignore[call-arg]
    names = {
        name: preparer.format_table(sa.table(table.name, schema=db.schema))
        for name, table in (("table", message), ("paused", paused_queue), ("paused_lanes", paused_lane))
    }
    for name in ("order", "lane", "held_lane"):
        names[f"by_{name}"] = f"FORCE INDEX (celeriac_message_{name})" if db.family == MYSQL else ""
    return names | {
        "lock": "FOR UPDATE SKIP LOCKED" if db.family in {POSTGRESQL, MYSQL} else "",
        "position": "(id + 0)" if db.family == POSTGRESQL else "id",
        "unindexed_queue": "coalesce(queue, '')" if db.family == POSTGRESQL else "queue",
    }


def _first_page(level: int, after: str, limit: int) -> _PageStart:
    return _PageStart(level, after, min(limit + _PAGE_MIN, _PAGE_MAX))


def _in_turn_order(page: Iterable[Any], after: str) -> list[Any]:
    """Return the rows of `_PAGE` in the order of their turns: the lanes after `after`, and then the others."""
    return sorted(page, key=lambda row: (row.lane <= after, row.lane, row.lane_rank))


def _heads(page: Sequence[Any]) -> Iterator[_Head]:
    """Yield each lane of a page once, as its row of the lowest rank describes it."""
    for name, ranks in groupby(page, attrgetter("lane")):
        yield _Head(name, next(ranks).first_id)
