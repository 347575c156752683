"""Ending a query for messages at a number of bytes, on PostgreSQL.

That server knows the length of a value without reading it, and reads a large one only to return it.
"""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa

from celeriac.adapters.base.backlog import REQUEST_BYTES_MAX
from celeriac.adapters.sql.schema import message

SIZE = sa.func.length(message.c.data).label("size")
"""The bytes of a message. ``octet_length`` gives the same, and SQLite before 3.43 lacks it."""


def within_bytes(query: Any, *columns: str) -> sa.Select[Any]:
    """Return these columns of the rows of `query`, up to the one that reaches `REQUEST_BYTES_MAX`.

    `query` must have the column `SIZE`. A window without an order of its own keeps that of `query`.
    """
    rows = query.subquery("sized")
    bytes_before = sa.literal_column("sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size", sa.Integer)
    summed = sa.select(*(rows.c[name] for name in columns), bytes_before.label("bytes_before")).subquery("summed")
    fits = summed.c.bytes_before < sa.literal_column(str(REQUEST_BYTES_MAX))
    return sa.select(*(summed.c[name] for name in columns)).where(fits)
