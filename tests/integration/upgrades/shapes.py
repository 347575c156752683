"""The shape of Celeriac's tables, as lines of text that change whenever an existing store would need an upgrade."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql, sqlite

from celeriac.adapters.sql import schema
from celeriac.adapters.sql.dialects import for_creation
from celeriac.adapters.sqlite.schema import MIGRATIONS, migrate

DIALECTS = (postgresql.dialect(), mysql.dialect(), sqlite.dialect())


def of_components() -> dict[str, dict[str, Any]]:
    """Return the schema version and the shape of each component of a SQL database, and of the SQLite store."""
    found = {
        component.name: {"version": component.version, "shape": sorted(_sql_lines(component))}
        for component in (schema.BROKER, schema.RESULTS, schema.HISTORY)
    }
    return {**found, "sqlite": {"version": len(MIGRATIONS), "shape": _sqlite_lines()}}


def _sql_lines(component: schema.Component) -> Iterator[str]:
    """Yield the statements that create the tables, in each dialect."""
    for table in component.tables:
        for dialect in DIALECTS:
            creation = sa.schema.CreateTable(for_creation(table, dialect))
            for statement in (creation, *map(sa.schema.CreateIndex, table.indexes)):
                yield f"{dialect.name}: {_on_one_line(str(statement.compile(dialect=dialect)))}"


def _sqlite_lines() -> list[str]:
    with closing(sqlite3.connect(":memory:")) as conn:
        migrate(conn)
        statements = conn.execute("select sql from sqlite_master where sql is not null").fetchall()
    return sorted(_on_one_line(statement) for (statement,) in statements)


def _on_one_line(statement: str) -> str:
    """Return a statement without its comments and its layout."""
    return " ".join(re.sub(r"--.*", "", statement).split())
