"""Claims from lanes. Nothing is stored for a lane: a claim steps from one lane to the next in an index of the messages.

A ready message with a lane has the state `IN_LANE`, so the statements for other messages never read past it. The claim
of an ordered message sets its ``held_lane``. That column is unique, so of two claims that see different first messages,
as after a late commit, one fails and is repeated.
"""

# ruff: noqa: S608 - the statements hold only our own names

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, NamedTuple

import sqlalchemy as sa

from celeriac.adapters.base.priorities import LEVELS
from celeriac.adapters.sql.database import BATCH_ROWS, Database, Row
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL
from celeriac.adapters.sql.schema import DEAD, DELAYED, FAILED, IN_LANE, READY, UNORDERED, message, paused_queue
from celeriac.runtime.batches import batched

m = message.c

_PAUSE_PER_LANE_S = 0.0001
"""About ten times as long as the server needs to pass over a lane."""
_PAGE_MIN, _PAGE_MAX, _PAGE_GROWTH = 4, 20_000, 8
_UNION_MAX = 200

_LEVEL = """(SELECT precedence FROM {{table}} {{by_order}} WHERE state = {} AND queue = :source AND precedence >= :level
    ORDER BY precedence {} LIMIT 1)"""
_LEVELS = "SELECT EXISTS (SELECT 1 FROM {paused} WHERE queue = :source), " + ", ".join(
    _LEVEL.format(state, order) for order in ("ASC", "DESC") for state in (IN_LANE, READY)
)
# Statistics describe the average lane. A plan that sorts is good for that one, and reads the whole of a long one.
_PLAN_SETTINGS = {"enable_sort": "off", "enable_seqscan": "off", "jit": "off", "plan_cache_mode": "force_generic_plan"}

_AT_LEVEL = "queue = :source AND precedence = :level"
_IN_LANES = f"{{table}} {{by_lane}} WHERE state = {IN_LANE} AND {_AT_LEVEL}"
_FIRST = f"SELECT lane, lane_rank, id FROM {_IN_LANES} AND {{}} ORDER BY lane, lane_rank, id LIMIT 1".replace
_STEPS = f"""(WITH RECURSIVE step AS (
    ({_FIRST("{}", "lane {side} :after")})
    UNION ALL SELECT found.* FROM step, LATERAL ({_FIRST("{}", "lane > step.lane AND {bound}")}) AS found
) SELECT * FROM step)"""
_GROUPS = f"""SELECT * FROM (
    SELECT lane, lane_rank, min(id) AS id FROM {_IN_LANES} AND lane {{side}} :after
    GROUP BY state, queue, precedence, lane, lane_rank ORDER BY state, queue, precedence, lane, lane_rank LIMIT :count
) AS grouped"""
"""MySQL cannot start a range of an index at a value from another row, but it can jump from one group to the next."""
_PAGE = f"""
SELECT lane, lane_rank, CASE WHEN lane_rank < {UNORDERED} THEN coalesce(
    (SELECT CASE WHEN state = {IN_LANE} THEN id WHEN state IN ({DEAD}, {FAILED}) THEN -id ELSE 0 END
        FROM {{table}} {{by_holder}} WHERE held_lane = head.lane AND {{unindexed_queue}} = :source),
    (SELECT CASE WHEN (lane_rank, id) < (head.lane_rank, head.id) THEN 0 END
        FROM {{table}} {{by_lane}} WHERE state = {DELAYED} AND {_AT_LEVEL} AND lane = head.lane
        ORDER BY lane_rank, id LIMIT 1),
    head.id
) END FROM ({{later}} UNION ALL {{earlier}} {{limit}}) AS head
"""
"""The lanes after ``after``, then from the start. For an ordered lane, the last column is the id of the message that can
be claimed, 0 if the lane is held up, or the negative id of a holder that has been buried."""

_OF_LANE = f"SELECT id FROM {_IN_LANES} AND lane = {{name}} AND lane_rank >= {UNORDERED} ORDER BY lane_rank, id"
_OF_NO_LANE = f"SELECT id FROM {{table}} {{by_order}} WHERE state = {READY} AND {_AT_LEVEL} ORDER BY {{position}}"
_CHOSEN = f"""
ARRAY(
    SELECT found.id FROM unnest(CAST(:names AS text[]), CAST(:shares AS integer[])) AS turn(name, share),
    LATERAL ({_OF_LANE.replace("{name}", "turn.name")} LIMIT share {{lock}}) AS found
) || ARRAY({_OF_NO_LANE} LIMIT :plain_share {{lock}})
"""


class Turn(NamedTuple):
    """A lane from which a message can be claimed."""

    name: str
    first_id: int | None = None
    """The one message that an ordered lane offers."""


Take = Callable[[Mapping[Turn, int]], Sequence[Any]]
"""Claims up to so many messages from each lane, and returns their rows."""


def share_out(turns: Iterator[Turn], limit: int, take: Take) -> list[Any]:
    """Claim `limit` messages in equal shares from the next lanes. Return the rows, with the lanes interleaved."""
    taken: dict[str, list[Any]] = {}
    unfinished: list[Turn] = []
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
        counts, limit = Counter(row.lane for row in rows), limit - len(rows)
        counts[""] = len(rows) - sum(counts[turn.name] for turn in shares)  # an older release returns messages there
        unfinished = [
            turn for turn in serving if turn not in shares or (not turn.first_id and counts[turn.name] >= shares[turn])
        ]
    numbered = [each for rows in taken.values() for each in enumerate(rows)]
    return [row for _, row in sorted(numbered, key=lambda each: each[0])]


def _shares(turns: Sequence[Turn], limit: int) -> dict[Turn, int]:
    shares = dict.fromkeys(turns[:limit], 1)
    unordered = [turn for turn in shares if not turn.first_id]
    each, rest = divmod(limit - len(shares), len(unordered) or 1)
    return shares | {turn: 1 + each + (number < rest) for number, turn in enumerate(unordered)}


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
        self._passed: dict[str, int] = {}
        """By queue, the number of lanes that the last claim passed over."""
        self._is_postgresql = db.family == POSTGRESQL
        self._names = _names(db)
        settings = [f"set_config('{name}', '{value}', true)" for name, value in _PLAN_SETTINGS.items()]
        self._levels = self._text(", ".join([_LEVELS, *(settings if self._is_postgresql else ())]))
        heads = _STEPS if self._is_postgresql else _GROUPS
        later, earlier = (
            heads.format(side=side, bound=f"lane {side} :after" if side == "<=" else "true", **self._names)
            for side in (">", "<=")
        )
        limit = "LIMIT :count" if self._is_postgresql else ""
        self._page = self._text(_PAGE, later=later, earlier=earlier, limit=limit)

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

    @property
    def pause_s(self) -> float:
        """The least time between two polls, which keeps many blocked or skipped lanes from occupying the server."""
        return sum(self._passed.copy().values()) * _PAUSE_PER_LANE_S

    def claim(self, conn: sa.Connection, values: Row) -> list[Any] | None:
        """Claim messages in the caller's transaction. Return their rows, or None if the queue has no lanes any more.

        `values` has the queue as ``source``, the ``limit``, and the parameters of `mark`.
        """
        queue, level, rows = values["source"], 0, list[Any]()
        self._passed[queue] = 0
        while level < LEVELS and len(rows) < values["limit"]:
            is_paused, lanes_at, plain_at, *last = conn.execute(self._levels, values | {"level": level}).one()[:5]
            if lanes_at is None and level == 0:
                self.queues.discard(queue)
                return None
            if is_paused or (lanes_at is None and plain_at is None):
                break
            level = min(each for each in (lanes_at, plain_at) if each is not None)
            at_level = values | {"level": level}
            turns = self._turns(conn, at_level, plain_at == level) if lanes_at == level else iter([Turn("")])
            if taken := share_out(turns, values["limit"] - len(rows), partial(self._take, conn, at_level)):
                self._last[queue, level] = taken[-1].lane or ""
                rows += taken
            level = level + 1 if any((each or 0) > level for each in last) else LEVELS
        return rows

    def _turns(self, conn: sa.Connection, values: Row, has_plain: bool) -> Iterator[Turn]:
        """Yield the lanes that offer a message, once around from the one that was served last."""
        queue = values["source"]
        start = self._last.get((queue, values["level"]), "")
        for name, first_id in self._lanes(conn, values, start):
            if has_plain and name <= start:
                has_plain = False
                yield Turn("")
            if first_id == 0 or name in self.skipped:
                self._passed[queue] += 1
            else:
                yield Turn(name, first_id)
        if has_plain:
            yield Turn("")

    def _lanes(self, conn: sa.Connection, values: Row, start: str) -> Iterator[tuple[str, int | None]]:
        """Yield each lane that has a ready message, as in `_PAGE`. The pages grow, so that there are few."""
        after, count = start, min(values["limit"] + _PAGE_MIN, _PAGE_MAX)
        reached = (False, start)
        while True:
            rows = conn.execute(self._page, values | {"after": after, "count": count}).all()
            buried = [-key for _, _, key in rows if key is not None and key < 0]
            if buried and _clear_holders(conn, buried):
                continue
            page = sorted((name <= after, name, rank, key) for name, rank, key in rows)[:count]
            for name, ranks in groupby(page, itemgetter(1)):
                if (name <= start, name) <= reached:
                    return
                reached, key = (name <= start, name), next(ranks)[3]
                yield name, key and max(key, 0)
            if len(rows) < count:
                return
            after, count = reached[1], min(count * _PAGE_GROWTH, _PAGE_MAX)

    def _take(self, conn: sa.Connection, values: Row, shares: Mapping[Turn, int]) -> Sequence[Any]:
        first_ids = [turn.first_id for turn in shares if turn.first_id]
        named = {turn.name: share for turn, share in shares.items() if turn.name and not turn.first_id}
        values = values | {"first_ids": first_ids, "plain_share": shares.get(Turn(""), 0)}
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
        conn.execute(self._mark, {name: values[name] for name in ("first_ids", "me", "lease_s")} | {"ids": ids})
        return conn.execute(self._delivered, {"ids": ids}).all()


def _names(db: Database) -> dict[str, str]:
    """Return the parts of the statements that depend on the database."""
    preparer = db.url.get_dialect()(paramstyle="named").identifier_preparer  # type: ignore[call-arg]
    names = {
        name: preparer.format_table(sa.table(table.name, schema=db.schema))
        for name, table in (("table", message), ("paused", paused_queue))
    }
    for name in ("order", "lane", "holder"):
        names[f"by_{name}"] = f"FORCE INDEX (celeriac_message_{name})" if db.family == MYSQL else ""
    return names | {
        "lock": "FOR UPDATE SKIP LOCKED" if db.family in {POSTGRESQL, MYSQL} else "",
        "position": "(id + 0)" if db.family == POSTGRESQL else "id",
        "unindexed_queue": "queue || ''" if db.family == POSTGRESQL else "queue",
    }


def _clear_holders(conn: sa.Connection, keys: Sequence[int]) -> bool:
    """Free the lanes of these buried messages, and return whether any was freed.

    A burial leaves this to the next claim, because it may be the work of a release that knows no lanes.
    """
    query = sa.select(m.id).where(m.id.in_(keys[:BATCH_ROWS]), (m.state + 0).in_((DEAD, FAILED)))
    if locked := conn.scalars(query.with_for_update(skip_locked=True)).all():
        conn.execute(message.update().where(m.id.in_(locked)).values(held_lane=None))
    return bool(locked)
