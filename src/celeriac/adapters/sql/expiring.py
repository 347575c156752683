"""Access to the tables of keys and chords, whose rows expire."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import sqlalchemy as sa

from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.sql import schema
from celeriac.adapters.sql.database import CLEAN_EACH_S, Database, cleanup_pause_s

T = TypeVar("T")


class ExpiringTables:
    """Makes sure that the tables exist before each use. Now and then, a write also deletes expired rows.

    Args:
        cleanups: Each deletes one batch of expired rows and returns their number.
    """

    def __init__(self, tables: schema.Tables, cleanups: Sequence[Callable[[sa.Connection], int]]) -> None:
        self._tables = tables
        self._cleanups = cleanups
        self._clean_at = -math.inf

    def database(self) -> Database:
        """Return the database, after making sure that it has the tables. Raises a store error."""
        db = self._tables.database
        self._tables.require(schema.RESULTS, db.fixed_timeout)
        return db

    def write(self, body: Callable[..., T], *args: Any, is_one_statement: bool = False) -> T:
        """Return ``body(connection, *args)`` after committing it. Raises a store error."""
        db = self.database()
        run = db.execute if is_one_statement else db.write
        result = run(body, *args, timeout=db.fixed_timeout)
        self._clean_if_due(db)
        return result

    def _clean_if_due(self, db: Database) -> None:
        now = time.monotonic()
        if now < self._clean_at:
            return
        self._clean_at = now + CLEAN_EACH_S
        with suppress(*STORE_ERRORS):  # the caller's own work has succeeded, and the rows can wait
            deleted = max(db.write(cleanup) for cleanup in self._cleanups)
            self._clean_at = now + cleanup_pause_s(deleted)
