"""A filter that keeps Alembic's autogenerate from dropping the tables of tasks and results."""

from __future__ import annotations

from alembic import context

from celeriac.adapters.sql.results import group_table, task_table
from celeriac.adapters.sql.schema import METADATA
from celeriac.adapters.sqlite.schema import APPLICATION_ID, table_names

__all__ = ["include_name"]

_SQL_TABLES = frozenset({*METADATA.tables, task_table().name, group_table().name})
_SQLITE_STORE_TABLES = table_names()


def include_name(name: str | None, type_: str, parent_names: object) -> bool:  # noqa: ARG001 - Alembic's signature
    """Return False for Celeriac's tables and Celery's result tables, and True for everything else.

    In ``env.py``, write ``context.configure(..., include_name=include_name)``.

    Args:
        name: The name of an object in the database.
        type_: Its kind, such as ``"schema"`` or ``"table"``.
        parent_names: The names of its schema and table. The tables are recognized in any schema.
    """
    if type_ != "table":
        return True
    if name in _SQLITE_STORE_TABLES:  # elsewhere, a name such as "message" is the application's
        return not _is_sqlite_store()
    return name not in _SQL_TABLES


def _is_sqlite_store() -> bool:
    """Return whether Alembic is connected to a file that the SQLite store has created."""
    try:
        conn = context.get_bind()
    except (NameError, AttributeError):  # Alembic's answers before and after a run of env.py
        return False
    return conn.dialect.name == "sqlite" and conn.exec_driver_sql("PRAGMA application_id").scalar() == APPLICATION_ID
