"""The schema of a SQLite store, and the mechanism that upgrades it.

A message's key is the microsecond at which it was accepted, or the largest existing key plus one if that is larger.
Keys therefore grow in publishing order and serve as timestamps, without a counter.

A message's bytes are written once, to the table ``message``. Its state row is in exactly one of these tables:

- ``ready`` has the messages that can be claimed.
- ``due`` has the delayed messages. They stay there, also after their due time, until a claim moves them to ``ready``.
- ``claimed`` has the messages that a worker holds. Its column ``node`` names the lease owner, which has a row in the
  table ``node``.
- ``dead`` has the dead letters, the failures that are kept for a retry, and the parked messages.

All messages of an ordered lane have a row in ``ordered``, and only the first has a state row too. The others are
blocked, and triggers unblock the next when the first is gone.

In a state row, ``attempt`` counts the claims of the message so far, and ``crashes`` the crashes during its runs. The
run history (``history``) counts the runs that ended without an outcome. It rarely changes, so it is stored with the
bytes.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import cache
from typing import NamedTuple

from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.versions import check_usable, oldest_version, require_columns

_SCHEMA = """
create table meta(name text primary key, value) without rowid;

-- Messages. `rank` is 9 minus the priority level, so that ascending order is delivery order. A lane adds a fraction.
create table queue(id integer primary key, name text not null unique, paused int not null default 0);
create table message(key integer primary key, data blob not null, history int not null default 0);
create table ready(queue int not null, rank int not null, key int not null, attempt int not null, crashes int not null,
                   primary key(queue, rank, key)) without rowid;
create table due(queue int not null, due_at real not null, key int not null, rank int not null, attempt int not null,
                 crashes int not null, primary key(queue, due_at, key)) without rowid;
create table claimed(key integer primary key, node int not null, attempt int not null, crashes int not null,
                     queue int not null, rank int not null);

-- Lease owners. `region` and `units` locate the slot table in the nodes file.
create table node(id integer primary key autoincrement, boot_id text not null, lease_until real not null, region int,
                  units int not null default 0, oid text not null);

-- A cancellation covers the keys up to `last_key`, and all messages that are published before `until_at`.
create table cancellation(id text primary key, until_at real not null, keep_s real not null,
                          last_key int not null, revoked_at real not null) without rowid;

-- Dead letters, parked messages and failures. The triggers keep the counts per group and per queue.
create table dead(key integer primary key, attempt int not null, crashes int not null, queue int not null,
                  rank int not null, parked int not null, reason text not null, buried_at real not null,
                  task_id text not null, task text not null, failed int not null default 0, position int,
                  group_id text, size int not null default 0, error blob);
create index dead_by_id on dead(task_id);
create index parked_by_task on dead(task) where parked;
create index dead_by_position on dead(position) where position is not null;
create index dead_by_group on dead(group_id, position) where group_id is not null;
create index failed_by_position on dead(position, size) where failed;
create index unfailed_by_time on dead(buried_at) where not failed;
create index unfailed_by_queue on dead(queue, parked) where not failed;
create table dead_group(id text primary key, count int not null) without rowid;
create table failed_queue(queue integer primary key, count int not null, size int not null);
create trigger dead_added after insert on dead when new.group_id is not null begin
  insert into dead_group values(new.group_id, 1) on conflict(id) do update set count=count+1;
  insert into failed_queue select new.queue, 1, new.size where new.failed
    on conflict(queue) do update set count=count+1, size=size+new.size;
end;
create trigger dead_removed after delete on dead when old.group_id is not null begin
  update dead_group set count=count-1 where id=old.group_id;
  delete from dead_group where id=old.group_id and count=0;
  update failed_queue set count=count-1, size=size-old.size where queue=old.queue and old.failed;
end;

-- Lanes. lanes.py explains these, and adds two more triggers.
create index ready_in_lane on ready(queue) where typeof(rank)='real';
create index due_in_lane on due(queue, rank) where typeof(rank)='real';
create table paused_lane(queue int not null, fraction real not null, name text not null, label text not null,
                         primary key(queue, fraction)) without rowid;
create table lane_entry(id integer primary key, queue int not null, rank real not null);
create table ordered(key integer primary key, queue int not null, rank real not null, is_blocked int not null,
                     attempt int not null, crashes int not null, due_at real, retried_attempt int);
create index ordered_by_lane on ordered(queue, is_blocked, rank);
create trigger ordered_buried after insert on dead when not new.parked begin delete from ordered where key=new.key; end;
create trigger ordered_freed after delete on ordered when not old.is_blocked begin
  update ordered set is_blocked=0
    where key=(select min(key) from ordered where queue=old.queue and is_blocked=1 and rank=old.rank);
end;
create trigger ordered_unblocked after update of is_blocked on ordered begin
  insert into ready(queue, rank, key, attempt, crashes)
    select new.queue, new.rank, new.key, new.attempt, new.crashes where new.due_at is null;
  insert into due(queue, due_at, key, rank, attempt, crashes)
    select new.queue, new.due_at, new.key, new.rank, new.attempt, new.crashes where new.due_at is not null;
end;

-- The bus.
create table subscription(id integer primary key autoincrement, topic text not null, subscriber text not null,
                          boot_id text not null, lease_until real not null);
create index subscription_by_topic on subscription(topic);
create table broadcast(id integer primary key autoincrement, topic text not null, data blob not null,
                       published_at real not null);

-- `expires_at` precedes the payload so that the expiry scan need not read payloads. results.py says why it has no index.
create table result(id text primary key, expires_at real, state text not null, content_type text not null,
                    payload blob not null) without rowid;
insert into meta values('results_earliest_expiry', 0);

-- Keys and chords expire by `expires_monotonic` until the machine is restarted, and by `expires_at` afterwards.
-- A value may have megabytes, as the journal of a task with a large call does. In a table without rowids, each search
-- that passes such a row would read all of it.
create table kv(key text primary key not null, expires_at real, expires_monotonic real, boot_id text,
                value blob not null);
create index kv_by_expiry on kv(expires_at) where expires_at is not null;
create table chord(key integer primary key, id text unique, size int, extra_size int not null default 0,
                   counted int not null default 0, completed_by text, expires_at real, expires_monotonic real,
                   boot_id text);
create index chord_by_expiry on chord(expires_at) where expires_at is not null;
create table chord_header(chord integer primary key, saved blob not null);
create table chord_part(chord int not null, task_id text not null, position int, announced int not null default 0,
                        entry blob, primary key(chord, task_id)) without rowid;

-- The sorted keys.
create table task_history(key blob not null unique, value blob not null);
"""

_SUBLANES = """
alter table message add column sublane int not null default 0;
alter table ready add column sublane int not null default 0;
drop index ready_in_lane;
create index ready_in_lane on ready(queue, rank, sublane, key) where typeof(rank)='real';
"""
"""Version 2. A row of ``ready`` has a copy of its message's sublane, so that each sublane is one range of an index.

Releases that know only version 1 leave that copy at 0. The message then waits with those of its lane that have none.
"""

APPLICATION_ID = int.from_bytes(b"Clrc", "big")
"""Distinguishes this file from another program's database."""


class StateRow(NamedTuple):
    """The columns that every table of message states has, besides the key."""

    queue: int
    rank: float
    attempt: int
    crashes: int


class SqliteMigration(NamedTuple):
    """The change from one version of the schema to the next."""

    apply: Callable[[sqlite3.Connection], None]
    is_compatible: bool
    """Whether the releases that use the previous version work correctly with this one. Every insert names its columns,
    so a new column that has a default is compatible."""


def table_names() -> frozenset[str]:
    """Return the names of the store's tables."""
    return frozenset(re.findall(r"create table (\w+)", _SCHEMA))


def run_script(conn: sqlite3.Connection, script: str) -> None:
    """Execute statements inside the caller's transaction, which `executescript` would commit."""
    statement = ""
    for line in script.splitlines(keepends=True):
        statement += line
        if sqlite3.complete_statement(statement):
            conn.execute(statement)
            statement = ""
    assert not statement.strip(), "the last statement lacks its semicolon"


def _add_sublanes(conn: sqlite3.Connection) -> None:
    run_script(conn, _SUBLANES)


def _create(conn: sqlite3.Connection) -> None:
    run_script(conn, _SCHEMA)
    conn.execute(f"pragma application_id={APPLICATION_ID}")


MIGRATIONS: tuple[SqliteMigration, ...] = (
    SqliteMigration(_create, is_compatible=False),
    SqliteMigration(_add_sublanes, is_compatible=True),
)
"""Entry n migrates version n to n + 1. To change the schema, add an entry."""


@cache
def is_store_file(path: str) -> bool:
    """Return whether an existing database is a store. Raises StoreUnavailable if it cannot be read.

    SQLite reads the header, because closing a plain file object would release this process's locks on the database.
    """
    try:
        with closing(sqlite3.connect(path)) as conn:
            (application_id,) = conn.execute("pragma application_id").fetchone()
    except sqlite3.Error as exc:
        raise StoreUnavailable(f"cannot read {path}: {exc}") from exc
    return bool(application_id == APPLICATION_ID)


def version_of(conn: sqlite3.Connection) -> int:
    """Return the file's schema version, 0 if it is empty. Raises StoreMisconfigured if it has another format."""
    (application_id,) = conn.execute("pragma application_id").fetchone()
    if application_id == APPLICATION_ID:
        row = conn.execute("select value from meta where name='schema'").fetchone()
        return int(row[0]) if row else 0
    # Celery's sqla+sqlite transport may have used the file before. Its tables are left for `celeriac migrate`.
    (tables,) = conn.execute(
        "select count(*) from sqlite_master where tbl_name not in ('kombu_queue', 'kombu_message', 'sqlite_sequence')"
    ).fetchone()
    if tables:
        raise StoreMisconfigured("the database belongs to another program; give the queue a file of its own")
    return 0


def check_version(conn: sqlite3.Connection, migrations: Sequence[SqliteMigration] = MIGRATIONS) -> bool:
    """Return whether the file needs no migration. Raises StoreTooNew if this release cannot use it."""
    version = version_of(conn)
    if version > len(migrations):
        (oldest,) = conn.execute("select max(value) from meta where name='schema_oldest'").fetchone()
        check_usable("the database", version, oldest, len(migrations))
    return version >= len(migrations)


def migrate(conn: sqlite3.Connection, migrations: Sequence[SqliteMigration] = MIGRATIONS) -> None:
    """Upgrade the schema inside the caller's transaction. Raises StoreTooNew if this release cannot use it."""
    if check_version(conn, migrations):
        return
    for migration in migrations[version_of(conn) :]:
        migration.apply(conn)
    numbers = (len(migrations), oldest_version([migration.is_compatible for migration in migrations]))
    conn.execute("insert or replace into meta(name, value) values('schema', ?), ('schema_oldest', ?)", numbers)


def check_columns(conn: sqlite3.Connection) -> None:
    """Raise ColumnMissing if a table of a migrated file lacks a column that it has in a new one."""
    with closing(sqlite3.connect(":memory:")) as new:
        migrate(new)
        expected = {table: _column_names(new, table) for table in sorted(table_names())}

    for table, columns in expected.items():
        if found := _column_names(conn, table):  # a missing table is reported by the statements that use it
            require_columns(table, columns, found)


def _column_names(conn: sqlite3.Connection, table: str) -> list[str]:
    return [name for (name,) in conn.execute("select name from pragma_table_info(?)", (table,))]
