"""The statements that find the sublanes of a keyed lane.

A row's ``lane_rank`` is `UNORDERED` plus its sublane. The index of lanes has that column before the id, so each sublane
is one range of it, and a statement can jump from one to the next. Claims identify a sublane by its rank.

A row of a keyed lane may also have the rank `ORDERED`: releases without sublanes give that to a dead letter of a
sublane when they revive it. So only the precedence tells whether a lane is ordered, and claims read all ranks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import sqlalchemy as sa

from celeriac._core.limits.lanes import SUBLANE_MAX
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.turns import SublanePage
from celeriac.adapters.sql.database import Row
from celeriac.adapters.sql.schema import UNORDERED
from celeriac.adapters.sql.statements import fetch

LANE_RANK_MAX = UNORDERED + SUBLANE_MAX
SeenIds = dict[tuple[str, int, int], list[int]]
"""The first ids that one claim has read, by a lane with the lowest and the highest rank of one of its parts."""
_LANES_MAX = 100
"""The most lanes in one statement that has a query for each."""

_HEAD = "SELECT lane_rank, id FROM {rows} AND lane = turn.name AND {among} ORDER BY lane_rank, id LIMIT 1"
_WALK = """(WITH RECURSIVE walk AS (({first}) UNION ALL SELECT found.* FROM walk, LATERAL ({next}) AS found)
    SELECT * FROM walk)"""
_PAGES = """SELECT turn.name AS lane, found.lane_rank, found.id
FROM unnest(CAST(:names AS text[]), CAST(:firsts AS integer[]), CAST(:counts AS integer[])) AS turn(name, first, count),
    LATERAL ({later} UNION ALL {earlier} LIMIT turn.count) AS found"""
"""PostgreSQL's query for a page of each lane. Each round of a recursion looks up the next sublane."""
_GROUPS = """SELECT * FROM (
    SELECT lane, lane_rank, min(id) AS id FROM {rows}
    AND lane >= :name{at} AND lane <= :name{at} AND lane_rank {compared} {first}
    GROUP BY state, queue, precedence, lane, lane_rank ORDER BY state, queue, precedence, lane, lane_rank LIMIT {count}
) AS grouped"""
"""What the other databases use for one half of a page. MySQL can jump from one group to the next.

With an equals sign for the lane, MariaDB would read and sort all groups before it applies the limit.
"""


class Sublanes:
    """Reads sublanes, without locking anything. The `values` of each method have ``source`` and ``level``.

    Args:
        rows: The table and the condition that select the ready rows in the lanes of one queue and precedence.
    """

    def __init__(self, rows: str, *, is_postgresql: bool) -> None:
        self._rows = rows
        self._is_postgresql = is_postgresql

        later = self._walk("lane_rank >= turn.first", bound="true")
        earlier = self._walk("lane_rank < turn.first", bound="lane_rank < turn.first")
        self._pages = sa.text(_PAGES.format(later=later, earlier=earlier))

    def _walk(self, among: str, bound: str) -> str:
        return _WALK.format(
            first=_HEAD.format(rows=self._rows, among=among),
            next=_HEAD.format(rows=self._rows, among=f"lane_rank > walk.lane_rank AND {bound}"),
        )

    def read(
        self, conn: sa.Connection, values: Row, seen: SeenIds, pages: Mapping[str, SublanePage]
    ) -> dict[str, list[int]]:
        """Return the ranks on a page of each lane, in the order of that page, and add their first ids to `seen`."""
        ranks: dict[str, list[int]] = {name: [] for name in pages}
        for row in self._heads(conn, values, pages):
            ranks[row.lane].append(row.lane_rank)
            seen[row.lane, row.lane_rank, row.lane_rank] = [row.id]
        return {name: sorted(ranks[name], key=page.place_of)[: page.count_max] for name, page in pages.items()}

    def oldest_id(self, conn: sa.Connection, values: Row, name: str) -> int | None:
        """Return the id of the oldest ready message of a lane, with one lookup for each of its sublanes."""
        heads = self._heads(conn, values, {name: SublanePage(0, LANE_RANK_MAX + 1)})
        return min((row.id for row in heads), default=None)

    def _heads(self, conn: sa.Connection, values: Row, pages: Mapping[str, SublanePage]) -> Sequence[Any]:
        """Return the lane, the rank and the first id of at least the sublanes on these pages, in any order."""
        if self._is_postgresql:
            firsts = [page.first for page in pages.values()]
            counts = [page.count_max for page in pages.values()]
            return fetch(conn, self._pages, values | {"names": list(pages), "firsts": firsts, "counts": counts})

        heads: list[Any] = []
        for some in batched(list(pages.items()), _LANES_MAX):
            halves = [
                _GROUPS.format(rows=self._rows, at=at, compared=compared, first=page.first, count=page.count_max)
                for at, (_, page) in enumerate(some)
                for compared in (">=", "<")
            ]
            names = {f"name{at}": name for at, (name, _) in enumerate(some)}
            heads += conn.execute(sa.text(" UNION ALL ".join(halves)), values | names)
        return heads
