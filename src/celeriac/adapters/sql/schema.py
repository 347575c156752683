"""Celeriac's own tables, their versions and their creation. Celery's result tables are in `results`.

Columns that end in ``_at`` hold POSIX seconds on the database's clock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import sqlalchemy as sa

from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.sql.database import Database, put
from celeriac.adapters.sql.deadlines import BULK
from celeriac.adapters.sql.dialects import BYTES, KEY, MYSQL, POSTGRESQL, SECONDS, SERIAL, SQLITE, STALL_S, name_type

_CREATION_LOCK = 0x63656C6572696163
_VACUUM = "autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0"
"""Rows in these tables are short-lived, so PostgreSQL should reclaim their space early and at full speed."""

METADATA = sa.MetaData()

versions = sa.Table(
    "celeriac_schema",
    METADATA,
    sa.Column("component", name_type(50), primary_key=True),
    sa.Column("version", sa.Integer, nullable=False),
)

kv = sa.Table(
    "celeriac_kv",
    METADATA,
    sa.Column("name", KEY, primary_key=True),
    sa.Column("data", BYTES),
    sa.Column("expires_at", SECONDS, nullable=False),
    sa.Index("celeriac_kv_expiry", "expires_at"),
)

chord = sa.Table(
    "celeriac_chord",
    METADATA,
    sa.Column("id", name_type(), primary_key=True),
    sa.Column("expected", sa.Integer),
    sa.Column("added", sa.Integer, nullable=False),
    sa.Column("counted", sa.Integer, nullable=False),
    sa.Column("saved", BYTES),
    sa.Column("completed_by", name_type()),
    sa.Column("expires_at", SECONDS, nullable=False),
    sa.Index("celeriac_chord_expiry", "expires_at"),
)

chord_part = sa.Table(
    "celeriac_chord_part",
    METADATA,
    sa.Column("chord_id", name_type(), primary_key=True),
    sa.Column("task_id", name_type(), primary_key=True),
    sa.Column("is_result", sa.SmallInteger, primary_key=True, autoincrement=False),  # 0: announces an added task
    sa.Column("place", sa.Integer),
    sa.Column("entry", BYTES),
)

task_history = sa.Table(
    "celeriac_task_history", METADATA, sa.Column("name", KEY, primary_key=True), sa.Column("data", BYTES)
)

READY, DELAYED, CLAIMED, DEAD, PARKED = range(5)
"""The values of ``celeriac_message.state``."""

message = sa.Table(
    "celeriac_message",
    METADATA,
    sa.Column("id", SERIAL, primary_key=True),
    sa.Column("state", sa.SmallInteger, nullable=False),
    sa.Column("queue", name_type(), nullable=False),
    sa.Column("precedence", sa.SmallInteger, nullable=False),  # 9 minus the priority level: the smallest goes first
    # DELAYED: when it is due. CLAIMED: when it is lost unless its owner is alive. DEAD, PARKED: when it was buried.
    # READY: when it became ready again, or NULL if it is new.
    sa.Column("due_at", SECONDS),
    sa.Column("owner", name_type(36)),
    *(sa.Column(name, sa.Integer, nullable=False, server_default="0") for name in ("attempt", "crashes", "history")),
    sa.Column("task_id", name_type(), nullable=False),
    sa.Column("task", name_type(), nullable=False),
    sa.Column("reason", BYTES),
    sa.Column("data", BYTES, nullable=False),
    # The conditions on the queue and the state always hold. They reserve each index for the statements that name these
    # columns. Once the table has been analyzed while empty, PostgreSQL considers all indexes equally cheap, and would
    # read the whole of one to find a row by its id.
    sa.Index(
        "celeriac_message_order", "state", "queue", "precedence", "id", postgresql_where=sa.text("queue IS NOT NULL")
    ),
    sa.Index("celeriac_message_due", "state", "due_at", postgresql_where=sa.text("state >= 0 AND due_at IS NOT NULL")),
    sa.Index("celeriac_message_task", "task_id"),
    sqlite_autoincrement=True,
)

lease = sa.Table(
    "celeriac_lease",
    METADATA,
    sa.Column("owner", name_type(36), primary_key=True),
    sa.Column("expires_at", SECONDS, nullable=False, server_default="0"),
    sa.Column("running", BYTES),  # the ids of the messages whose tasks are running, as a JSON list
)

paused_queue = sa.Table("celeriac_paused_queue", METADATA, sa.Column("queue", name_type(), primary_key=True))

cancellation = sa.Table(
    "celeriac_cancellation",
    METADATA,
    sa.Column("task_id", name_type(), primary_key=True),
    sa.Column("keep_s", SECONDS, nullable=False),
    sa.Column("expires_at", SECONDS, nullable=False),
    sa.Index("celeriac_cancellation_expiry", "expires_at"),
)

subscription = sa.Table(
    "celeriac_subscription",
    METADATA,
    sa.Column("subscriber", name_type(36), primary_key=True),
    sa.Column("topic", name_type(), primary_key=True),
    sa.Column("is_prefix", sa.SmallInteger, primary_key=True, autoincrement=False),
    sa.Column("expires_at", SECONDS, nullable=False),
)

broadcast = sa.Table(
    "celeriac_broadcast",
    METADATA,
    sa.Column("id", SERIAL, primary_key=True),
    sa.Column("subscriber", name_type(36), nullable=False),
    sa.Column("topic", name_type(), nullable=False),
    sa.Column("data", BYTES, nullable=False),
    sa.Column("expires_at", SECONDS, nullable=False),
    sa.Index("celeriac_broadcast_order", "subscriber", "id"),
    sa.Index("celeriac_broadcast_expiry", "expires_at"),
    sqlite_autoincrement=True,
)


class Component(NamedTuple):
    """Tables that are created and versioned together."""

    name: str
    tables: tuple[sa.Table, ...]
    upgrades: tuple[Callable[[sa.Connection], None], ...] = ()
    """Entry n upgrades version n + 1 to n + 2. Never change a released entry; add one and update the tables."""


RESULTS = Component("results", (kv, chord, chord_part))
HISTORY = Component("history", (task_history,))
BROKER = Component("broker", (message, lease, paused_queue, cancellation, subscription, broadcast))


def prepare(db: Database, component: Component, may_create: bool) -> None:
    """Check the version of a component's tables, and create or upgrade them if that is needed and allowed.

    Raises:
        StoreMisconfigured: The tables are newer than this release, or are missing and cannot be created.
    """
    current = len(component.upgrades) + 1
    version = db.read(_version, component)
    if version > current:
        raise StoreMisconfigured(
            f"the {component.name} tables have schema version {version} and this release knows {current} at most; "
            "upgrade this installation"
        )
    if version < current:
        if not may_create:
            raise StoreMisconfigured(
                f"the {component.name} tables are missing or outdated; connect once with the option create_tables on"
            )
        change_schema(db, install, component)


def install(conn: sa.Connection, component: Component) -> None:
    """Create or upgrade a component's tables on a connection. Idempotent."""
    create_tables(conn, [versions])
    version = _version(conn, component)
    if version > len(component.upgrades):
        return
    if version:
        for upgrade in component.upgrades[version - 1 :]:
            upgrade(conn)
    create_tables(conn, component.tables)
    for table in component.tables if conn.dialect.name == POSTGRESQL else ():
        conn.execute(sa.DDL(f"ALTER TABLE %(fullname)s SET ({_VACUUM})").against(table))  # type: ignore[no-untyped-call]
    put(conn, versions.c.component, component.name, version=len(component.upgrades) + 1)


def create_tables(conn: sa.Connection, tables: Sequence[sa.Table]) -> None:
    """Create those of the tables and their indexes that are missing."""
    for table in tables:
        table.create(conn, checkfirst=True)
        # Elsewhere each statement commits, so an interrupted creation may have left a table without its indexes.
        for index in table.indexes if conn.dialect.name not in {POSTGRESQL, SQLITE} else ():
            index.create(conn, checkfirst=True)


def change_schema(db: Database, change: Callable[..., None], *args: object) -> None:
    """Run an idempotent ``change(connection, *args)``, in one process at a time. Oracle has no such lock."""

    def locked(conn: sa.Connection) -> None:
        if db.family == POSTGRESQL:
            conn.execute(sa.select(sa.func.pg_advisory_xact_lock(_CREATION_LOCK)))
        elif db.family == MYSQL:  # each statement commits, so the lock belongs to the session
            conn.execute(sa.select(sa.func.get_lock("celeriac_schema", STALL_S)))
        try:
            change(conn, *args)
            if db.family == MYSQL:
                conn.exec_driver_sql("COMMIT")
        finally:
            if db.family == MYSQL and not conn.invalidated:
                conn.execute(sa.select(sa.func.release_lock("celeriac_schema")))

    db.write(locked, timeout=BULK)


def has_table(conn: sa.Connection, table: sa.Table) -> bool:
    """Return whether the table exists."""
    return conn.dialect.has_table(conn, table.name, conn.schema_for_object(table))


def _version(conn: sa.Connection, component: Component) -> int:
    if not has_table(conn, versions):
        return 0
    return conn.scalar(sa.select(versions.c.version).where(versions.c.component == component.name)) or 0
