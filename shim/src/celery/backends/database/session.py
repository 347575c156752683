"""The declarative base of the result models, and sessions for programs that create or query their tables."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm

from celeriac.adapters.sql.dialects import for_creation
from celeriac.adapters.sql.results import group_table, task_table

ResultModelBase: Any = orm.declarative_base(name="ResultModelBase")
"""The base of `Task` and `TaskSet`. Migration tools import its metadata."""


class SessionManager:
    """Opens a result database by its SQLAlchemy URL. It pools no connections, so it may be used across a fork."""

    def __init__(self, engine_callback: Callable[[Any], object] | None = None) -> None:
        self.engine_callback = engine_callback

    def get_engine(self, dburi: str, **options: Any) -> Any:
        """Return a new engine with these options, except those of a pool."""
        options = {name: value for name, value in options.items() if not name.startswith(("pool", "max_overflow"))}
        engine = sa.create_engine(dburi, poolclass=sa.pool.NullPool, **options)
        if self.engine_callback is not None:
            self.engine_callback(engine)
        return engine

    def create_session(self, dburi: str, short_lived_sessions: bool = False, **options: Any) -> tuple[Any, Any]:
        """Return a new engine, and a class of sessions on it."""
        engine = self.get_engine(dburi, **options)
        return engine, orm.sessionmaker(engine)

    def prepare_models(self, engine: Any) -> None:
        """Create the result tables under their default names, and those of other models of `ResultModelBase`."""
        for table in (task_table(), group_table()):  # the models lack the columns that older databases lack
            for_creation(table, engine.dialect).create(engine, checkfirst=True)
        ResultModelBase.metadata.create_all(engine)

    def session_factory(self, dburi: str, **options: Any) -> Any:
        """Return a new session on a database that has the tables."""
        engine, session_class = self.create_session(dburi, **options)
        self.prepare_models(engine)
        return session_class()

    def invalidate(self, dburi: str) -> None:
        """Do nothing, because no engine is kept."""
