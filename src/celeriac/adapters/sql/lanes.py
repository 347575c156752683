"""Claims from lanes. Nothing is stored for a lane: a claim steps from one lane to the next in an index of the messages.

A ready message with a lane has the state `IN_LANE`, so the statements for other messages never read past it. The claim
of an ordered message sets its ``held_lane``. That column is unique, so of two claims that see different first messages,
as after a late commit, one fails and is repeated.

A consumer that has had to pass over many blocked or skipped lanes keeps a shortlist of the others for a while, so that
it does not read them all for each claim.
"""

# ruff: noqa: S608 - the statements hold only our own names

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, NamedTuple

import sqlalchemy as sa

from celeriac.adapters.base.priorities import LEVELS
from celeriac.adapters.sql.database import BATCH_ROWS, Database, Row
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL
from celeriac.adapters.sql.schema import DELAYED, IN_LANE, READY, UNORDERED, message, paused_queue
from celeriac.runtime.batches import batched

m = message.c

PASSED_MAX = 500
"""A claim that passes over more lanes than this makes a shortlist."""
SHORTLIST_PER_LANE_S = 0.0002
"""The life of a shortlist for each lane that it leaves out: about twenty times as long as it takes to pass over one."""
_LISTED_MIN = 50
_PAGE_MIN = 4
_PAGE_MAX = 20_000
_PAGE_GROWTH = 8
_UNION_MAX = 200

_LEVEL = """(SELECT precedence FROM {{table}} {{by_order}} WHERE state = {state} AND queue = :source AND precedence >= :level
    ORDER BY precedence {order} LIMIT 1) AS {name}"""
_LEVELS = [
    "SELECT EXISTS (SELECT 1 FROM {paused} WHERE queue = :source) AS is_paused",
    "(SELECT max(id) FROM {table}) AS last_id",
    _LEVEL.format(name="first_in_lanes", state=IN_LANE, order="ASC"),
    _LEVEL.format(name="first_plain", state=READY, order="ASC"),
    _LEVEL.format(name="last_in_lanes", state=IN_LANE, order="DESC"),
    _LEVEL.format(name="last_plain", state=READY, order="DESC"),
]
"""One row with the first and last precedence, from ``level`` on, that has ready messages with and without a lane."""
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
_NAMED = f"""SELECT found.* FROM unnest(CAST(:names AS text[])) AS listed(name),
    LATERAL ({_HEADS} AND lane = listed.name {_FIRST}) AS found"""
_GROUPS = f"""SELECT * FROM (
    SELECT lane, lane_rank, min(id) AS id FROM {_IN_LANES} AND {{among}}
    GROUP BY state, queue, precedence, lane, lane_rank ORDER BY state, queue, precedence, lane, lane_rank {{limit}}
) AS grouped"""
"""MySQL cannot start a range of an index at a value from another row, but it can jump from one group to the next."""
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
"""For an ordered lane, ``first_id`` is the id of the message that can be claimed, or 0 if the lane is held up."""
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


class _Turn(NamedTuple):
    """A lane from which a message can be claimed."""

    name: str
    first_id: int | None = None
    """The one message that an ordered lane offers."""


def _share_out(turns: Iterator[_Turn], limit: int, take: Callable[[Mapping[_Turn, int]], Sequence[Any]]) -> list[Any]:
    """Claim `limit` messages in equal shares from the next lanes. Return the rows, with the lanes interleaved."""
    taken: dict[str, list[Any]] = {}
    unfinished: list[_Turn] = []
    while limit:
        serving = list(islice(turns, limit))
        taken |= {turn.name: [] for turn in serving if turn.name not in taken}
        # The lanes that have had less go first, so that an uneven rest does not favour the same ones again.
        serving = sorted(unfinished + serving, key=lambda turn: len(taken[turn.name]))
        if not serving:
            break
        shares = _shares(serving, limit)
        rows = sorted(take(shares), key=lambda row: row.id)
        for row in rows:
            taken.setdefault(row.lane or "", []).append(row)
        counts = Counter(row.lane or "" for row in rows)
        limit -= len(rows)
        unfinished = [
            turn for turn in serving if turn not in shares or (not turn.first_id and counts[turn.name] >= shares[turn])
        ]
    numbered = [each for rows in taken.values() for each in enumerate(rows)]
    return [row for _, row in sorted(numbered, key=lambda each: each[0])]


def _shares(turns: Sequence[_Turn], limit: int) -> dict[_Turn, int]:
    shares = dict.fromkeys(turns[:limit], 1)
    unordered = [turn for turn in shares if not turn.first_id]
    each, rest = divmod(limit - len(shares), len(unordered) or 1)
    return shares | {turn: 1 + each + (number < rest) for number, turn in enumerate(unordered)}


_Head = tuple[str, "int | None"]
"""The name of a lane and its ``first_id`` from `_PAGE`."""


class _Walk:
    """One pass through lanes, which notes what it has seen."""

    def __init__(self, lanes: Iterator[_Head], skipped: frozenset[str]) -> None:
        self._lanes = lanes
        self._skipped = skipped
        self._offering = 0
        self.passed = 0
        self.not_held: set[str] = set()

    def _offers(self, name: str, first_id: int | None) -> bool:
        if first_id != 0:
            self.not_held.add(name)
        offers = first_id != 0 and name not in self._skipped
        self._offering += offers
        self.passed += not offers
        return offers

    def turns(self, start: str, has_plain: bool) -> Iterator[_Turn]:
        """Yield the lanes that offer a message. The messages without a lane have their turn before the first name."""
        for name, first_id in self._lanes:
            offers = self._offers(name, first_id)
            if has_plain and name <= start:
                has_plain = False
                yield _Turn("")
            if offers:
                yield _Turn(name, first_id)
        if has_plain:
            yield _Turn("")

    def finish(self) -> bool:
        """Read the remaining lanes. Give up and return False once most of them offer a message."""
        return all(not self._offers(*head) or self._offering <= self.passed for head in self._lanes)


@dataclass
class _Shortlist:
    """The lanes that are not known to be empty or held up."""

    names: set[str]
    until: float
    """The monotonic time at which all lanes are read again, because others may have freed one or returned a message."""
    last_id: int
    """The lanes of later messages have yet to be added."""


class LaneClaims:
    """One consumer's turns through the lanes.

    Args:
        mark: The statement that claims messages, without a condition.
        delivered: The columns of a delivery.
    """

    def __init__(self, db: Database, mark: sa.Update, delivered: Sequence[Any]) -> None:
        self.queues: set[str] = set()
        """The queues that had ready messages in lanes when they were last read."""
        self.skipped: frozenset[str] = frozenset()
        self._last: dict[tuple[str, int], str] = {}
        """By queue and precedence, the lane that was served last."""
        self._shortlists: dict[tuple[str, int], _Shortlist | None] = {}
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
        self._new = self._text(_NEW)

        is_first = db.among(m.id, "first_ids")
        # Adding to a column keeps the planner from using an index on it.
        is_waiting = (m.state + 0 == IN_LANE, m.queue + "" == sa.bindparam("source"))
        self._firsts = sa.select(m.id).where(is_first, *is_waiting).with_for_update(skip_locked=True)
        mark = mark.values(held_lane=sa.case((is_first, m.lane), else_=m.held_lane))
        firsts = sa.func.array(self._firsts.correlate(None).scalar_subquery())
        self._claim = mark.where(m.id == sa.any_(firsts.op("||")(self._text(_CHOSEN)))).returning(m.lane, *delivered)
        self._mark = mark.where(db.among(m.id, "ids"))
        self._delivered = sa.select(m.lane, *delivered).where(db.among(m.id, "ids"))

    def _text(self, statement: str, **parts: str) -> sa.TextClause:
        return sa.text(statement.format(**self._names, **parts))

    def claim(self, conn: sa.Connection, values: Row) -> list[Any] | None:
        """Claim messages in the caller's transaction. Return their rows, or None if the queue has no lanes any more.

        `values` are those of `messages.claim_parameters`.
        """
        rows: list[Any] = []
        level = 0
        while level < LEVELS and len(rows) < values["limit"]:
            found = conn.execute(self._levels, values | {"level": level}).one()
            if found.first_in_lanes is None and level == 0:
                self.queues.discard(values["source"])
                return None
            firsts = [each for each in (found.first_in_lanes, found.first_plain) if each is not None]
            if found.is_paused or not firsts:
                break
            level = min(firsts)
            at_level = values | {"level": level, "limit": values["limit"] - len(rows), "last_id": found.last_id or 0}
            rows += self._claim_at_level(
                conn, at_level, has_lanes=found.first_in_lanes == level, has_plain=found.first_plain == level
            )
            if level >= max(found.last_in_lanes or 0, found.last_plain or 0):
                break
            level += 1
        return rows

    def note_freed(self, lanes: Iterable[tuple[str, str]]) -> None:
        """Make the next claims look at these lanes, each given with its queue."""
        for queue, name in lanes:
            for level in range(LEVELS) if self._shortlists else ():
                if shortlist := self._shortlists.get((queue, level)):
                    shortlist.names.add(name)

    def _claim_at_level(self, conn: sa.Connection, values: Row, *, has_lanes: bool, has_plain: bool) -> list[Any]:
        key = values["source"], values["level"]
        start = self._last.get(key, "")
        shortlist = self._shortlists.get(key)
        if shortlist is not None and time.monotonic() >= shortlist.until:
            shortlist = None
            self._shortlists[key] = None
        if shortlist is not None and has_lanes:
            lanes = self._listed(conn, values, start, shortlist)
        else:
            lanes = self._all(conn, values, start) if has_lanes else iter(())
        walk = _Walk(lanes, self.skipped)
        rows = _share_out(walk.turns(start, has_plain), values["limit"], partial(self._take, conn, values))
        if rows:
            self._last[key] = rows[-1].lane or ""
        if shortlist is None and walk.passed > PASSED_MAX and walk.finish():
            until = time.monotonic() + walk.passed * SHORTLIST_PER_LANE_S
            self._shortlists[key] = _Shortlist(walk.not_held, until, values["last_id"])
        return rows

    def _all(self, conn: sa.Connection, values: Row, start: str) -> Iterator[_Head]:
        """Yield each lane that has a ready message, once around from `start`. The pages grow, so that there are few."""
        after = start
        has_wrapped = False
        count = min(values["limit"] + _PAGE_MIN, _PAGE_MAX)
        while True:
            page = _read_page(conn, self._page, values | {"after": after, "count": count})[:count]
            for name, first_id in _heads(page):
                if (name <= start, name) <= (has_wrapped, after):
                    return
                after = name
                has_wrapped = name <= start
                yield name, first_id
            if len(page) < count:
                return
            count = min(count * _PAGE_GROWTH, _PAGE_MAX)

    def _listed(self, conn: sa.Connection, values: Row, start: str, shortlist: _Shortlist) -> Iterator[_Head]:
        """Yield the lanes of a shortlist and those with new messages. Those that offer nothing leave the list."""
        for key, name in conn.execute(self._new, values | {"last_id": shortlist.last_id}):
            shortlist.names.add(name)
            shortlist.last_id = key
        names = sorted(shortlist.names - self.skipped, key=lambda name: (name <= start, name))
        for some in batched(names, max(values["limit"], _LISTED_MIN)):
            heads = dict(_heads(_read_page(conn, self._named, values | {"after": start, "names": list(some)})))
            shortlist.names.difference_update([name for name in some if heads.get(name, 0) == 0])
            yield from heads.items()

    def _take(self, conn: sa.Connection, values: Row, shares: Mapping[_Turn, int]) -> Sequence[Any]:
        first_ids = [turn.first_id for turn in shares if turn.first_id]
        named = {turn.name: share for turn, share in shares.items() if turn.name and not turn.first_id}
        values = values | {"first_ids": first_ids, "plain_share": shares.get(_Turn(""), 0)}
        if self._is_postgresql:
            return conn.execute(self._claim, values | {"names": list(named), "shares": list(named.values())}).all()
        ids = list(conn.scalars(self._firsts, values)) if first_ids else []
        for some in batched([*named.items(), ("", values["plain_share"])], _UNION_MAX):
            parts = [
                f"SELECT id FROM ({_OF_LANE.replace('{name}', f':name{at}') if name else _OF_NO_LANE} "
                f"LIMIT {share} {{lock}}) AS found"
                for at, (name, share) in enumerate(some)
                if share
            ]
            if parts:
                names = {f"name{at}": name for at, (name, _) in enumerate(some)}
                ids += conn.scalars(self._text(" UNION ALL ".join(parts)), values | names)
        if not ids:
            return ()
        conn.execute(self._mark, {name: values[name] for name in ("first_ids", "owner_id", "lease_s")} | {"ids": ids})
        return conn.execute(self._delivered, {"ids": ids}).all()


def _names(db: Database) -> dict[str, str]:
    """Return the parts of the statements that depend on the database."""
    preparer = db.url.get_dialect()(paramstyle="named").identifier_preparer  # type: ignore[call-arg]
    names = {
        name: preparer.format_table(sa.table(table.name, schema=db.schema))
        for name, table in (("table", message), ("paused", paused_queue))
    }
    for name in ("order", "lane", "held_lane"):
        names[f"by_{name}"] = f"FORCE INDEX (celeriac_message_{name})" if db.family == MYSQL else ""
    return names | {
        "lock": "FOR UPDATE SKIP LOCKED" if db.family in {POSTGRESQL, MYSQL} else "",
        "position": "(id + 0)" if db.family == POSTGRESQL else "id",
        "unindexed_queue": "queue || ''" if db.family == POSTGRESQL else "queue",
    }


def _read_page(conn: sa.Connection, statement: sa.TextClause, values: Row) -> list[Any]:
    """Return the rows of `_PAGE` in the order of their turns: the lanes after ``after``, and then the others."""
    after = values["after"]
    return sorted(conn.execute(statement, values), key=lambda row: (row.lane <= after, row.lane, row.lane_rank))


def _heads(page: Sequence[Any]) -> Iterator[_Head]:
    """Yield each lane of a page once, as its row of the lowest rank describes it."""
    for name, ranks in groupby(page, attrgetter("lane")):
        yield name, next(ranks).first_id
