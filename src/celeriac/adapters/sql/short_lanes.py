"""Finding out which of the next weighted lanes have fewer messages than their turns.

A claim plans a whole turn for each lane, and needs a further round for what they have not delivered. With lanes of the
weight 100 and one message each, that would be a round for each message. So if several of the next lanes have a weight,
one statement first counts the short ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import sqlalchemy as sa

from celeriac.adapters.sql.database import Row
from celeriac.adapters.sql.schema import UNORDERED
from celeriac.adapters.sql.statements import fetch
from celeriac.adapters.sql.sublanes import SeenIds

_UNCOUNTED_MAX = 2
"""So many weighted lanes are not worth the statement, because each costs one round at most."""
_ROWS_PER_MESSAGE = 4
"""The statement reads at most so many rows for each message of the claim."""

_OF_EACH = """SELECT found.* FROM unnest(CAST(:names AS text[]), CAST(:weights AS integer[])) AS turn(name, weight),
    LATERAL (SELECT lane, id FROM {rows} AND lane = turn.name ORDER BY lane_rank, id LIMIT turn.weight) AS found"""
"""PostgreSQL's query for the rows of one turn of each lane."""
_OF_ALL = "SELECT lane, id FROM {rows} AND lane IN :names ORDER BY lane, lane_rank, id"
"""What the other databases use in its place. It does not get past a long lane."""


class ShortLanes:
    """Counts short lanes, without locking anything.

    Args:
        rows: The table and the condition that select the ready rows in the lanes of one queue and precedence.
    """

    def __init__(self, rows: str, *, is_postgresql: bool) -> None:
        query = (_OF_EACH if is_postgresql else _OF_ALL).format(rows=rows)
        self._first_rows = sa.text(f"{query} LIMIT :count").bindparams(
            sa.bindparam("names", expanding=not is_postgresql)
        )

    def sizes(self, conn: sa.Connection, values: Row, weights: Mapping[str, int], seen: SeenIds) -> dict[str, int]:
        """Return the sizes of some of the lanes that are shorter than their weights, and add their ids to `seen`."""
        names = sorted(name for name, weight in weights.items() if weight > 1)
        if len(names) <= _UNCOUNTED_MAX:
            return {}

        rows_max = _ROWS_PER_MESSAGE * values["limit"]
        asked = {"names": names, "weights": [weights[name] for name in names], "count": rows_max}
        sizes = Counter[str]()
        for name, key in fetch(conn, self._first_rows, values | asked):
            sizes[name] += 1
            seen.setdefault((name, 0, UNORDERED), []).append(key)

        if sizes.total() == rows_max:
            del sizes[max(sizes)]  # the limit may have cut it short
        return {name: size for name, size in sizes.items() if size < weights[name]}
