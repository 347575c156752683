"""Finding out which of the next weighted lanes have fewer messages than their turns.

A claim plans a whole turn for each lane, and needs a further round for what they have not delivered. With lanes of the
weight 100 and one message each, that would be a round for each message. So if several of the next lanes have a weight,
one statement first counts the short ones.
"""

from __future__ import annotations

from collections.abc import Mapping

import sqlalchemy as sa

from celeriac.adapters.sql.database import Row
from celeriac.adapters.sql.statements import fetch

_UNCOUNTED_MAX = 2
"""So many weighted lanes are not worth the statement, because each costs one round at most."""
_ROWS_PER_MESSAGE = 4
"""The statement reads at most so many rows for each message of the claim."""

_OF_EACH = """SELECT found.lane FROM unnest(CAST(:names AS text[]), CAST(:weights AS integer[])) AS turn(name, weight),
    LATERAL (SELECT lane FROM {rows} AND lane = turn.name ORDER BY lane_rank, id LIMIT turn.weight) AS found"""
"""PostgreSQL's query for the rows of one turn of each lane."""
_OF_ALL = "SELECT lane FROM {rows} AND lane IN :names ORDER BY lane"
"""What the other databases use in its place. It does not get past a long lane."""
_COUNTS = "SELECT lane, count(*) FROM ({query} LIMIT :count) AS counted GROUP BY lane"


class ShortLanes:
    """Counts short lanes, without locking anything.

    Args:
        rows: The table and the condition that select the ready rows in the lanes of one queue and precedence.
    """

    def __init__(self, rows: str, *, is_postgresql: bool) -> None:
        query = (_OF_EACH if is_postgresql else _OF_ALL).format(rows=rows)
        self._counts = sa.text(_COUNTS.format(query=query)).bindparams(
            sa.bindparam("names", expanding=not is_postgresql)
        )

    def sizes(self, conn: sa.Connection, values: Row, weights: Mapping[str, int]) -> dict[str, int]:
        """Return the sizes of some of the lanes that are shorter than their weights. `values` are those of the claim."""
        names = sorted(name for name, weight in weights.items() if weight > 1)
        if len(names) <= _UNCOUNTED_MAX:
            return {}

        rows_max = _ROWS_PER_MESSAGE * values["limit"]
        asked = {"names": names, "weights": [weights[name] for name in names], "count": rows_max}
        sizes: dict[str, int] = dict(map(tuple, fetch(conn, self._counts, values | asked)))
        if sum(sizes.values()) == rows_max:
            del sizes[max(sizes)]  # the limit may have cut it short
        return {name: size for name, size in sizes.items() if size < weights[name]}
