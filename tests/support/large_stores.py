"""Stores that are filled in bulk, and that count their work: SQLite's steps, Redis's commands or PostgreSQL's pages.

Half of the tasks are ready in the queue "mail", and half are delayed in "celery". Redis also gets a result for each.
"""

from __future__ import annotations

import mmap
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import redis

from celeriac import Celeriac
from celeriac.adapters.redis.keys import RedisKeys
from support.servers.redis import RedisServer
from support.servers.sql import PostgresServer, sql

WEEK_S = 7 * 86400
_STEPS_PER_CALL = 20
_FILL_REDIS = """
local ready = redis.call('LINDEX', 'mail', 0)
for number = ARGV[1], ARGV[2] do
  redis.call('LPUSH', 'mail', ready)
  redis.call('ZADD', KEYS[1], ARGV[3], string.format('%016x 0 ', number) .. ARGV[4])
  redis.call('MSET', 'celery-task-meta-a' .. number, '{}', 'celery-task-meta-b' .. number, '{}')
end
"""


class CountedStore(NamedTuple):
    url: str
    copy: Callable[[int], None]
    """Adds this many copies of a message of each queue."""
    work: Callable[[], int]
    """Returns the work so far."""

    def add_tasks(self, app: Celeriac, count: int) -> None:
        app.tasks["mail"].delay()
        app.tasks["plain"].apply_async(countdown=WEEK_S)
        self.copy(count // 2 - 1)

    def cost(self, operation: Callable[[], object]) -> int:
        before = self.work()
        operation()
        return self.work() - before


@contextmanager
def counting_steps(path: Path) -> Iterator[Callable[[], int]]:
    """Count the steps of new SQLite connections in a file, which several processes can share."""
    with path.open("a+b") as file:
        file.truncate(8)
        steps = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")
    connect = sqlite3.connect

    def count() -> None:
        steps[0] += _STEPS_PER_CALL

    def connect_counted(*args, **kwargs):
        conn = connect(*args, **kwargs)
        conn.set_progress_handler(count, _STEPS_PER_CALL)
        return conn

    with mock.patch("sqlite3.connect", connect_counted):
        yield lambda: steps[0]


@contextmanager
def on_sqlite(folder: Path) -> Iterator[CountedStore]:
    def copy(count: int) -> None:
        with closing(sqlite3.Connection(folder / "q.db")) as conn, conn:
            for table, columns in (("ready", "queue, rank"), ("due", "queue, rank, due_at")):
                (first,) = conn.execute("select min(key) - ? from message", (count,)).fetchone()
                keys = f"with recursive new(n) as (select {first} union all select n + 1 from new limit {count})"
                model = f"(select * from {table} join message using(key) order by key limit 1), new"
                conn.execute(f"{keys} insert into message(key, data) select n, data from {model}")
                conn.execute(
                    f"{keys} insert into {table}(key, attempt, crashes, {columns}) select n, 0, 0, {columns} from {model}"
                )

    with counting_steps(folder / "steps") as steps:
        yield CountedStore(f"sqlite:///{folder}/q.db", copy, steps)


@contextmanager
def on_redis(folder: Path) -> Iterator[CountedStore]:
    def copy(count: int) -> None:
        due = RedisKeys().due("celery")
        delayed = client.lpop("celery")
        first = client.zcard(due)
        client.eval(_FILL_REDIS, 1, due, first, first + count, time.time() + WEEK_S, delayed)
        client.lpop("mail")

    server = RedisServer(folder / "redis")
    server.start()
    try:
        with redis.Redis.from_url(server.url(), socket_timeout=300) as client:
            yield CountedStore(server.url(), copy, lambda: client.info("stats")["total_commands_processed"])
    finally:
        server.stop()


@contextmanager
def on_postgres(_folder: Path) -> Iterator[CountedStore]:
    def copy(count: int) -> None:
        columns = "state, queue, precedence, due_at, task, data"
        models = "SELECT * FROM celeriac_message ORDER BY id DESC LIMIT 2"
        rows = f"SELECT gen_random_uuid(), {columns} FROM ({models}) AS models, generate_series(1, {count})"
        sql(server.root, f"INSERT INTO celeriac_message (task_id, {columns}) {rows}")
        # All tables: without statistics, the plan of a prepared read of keys changes after its fifth use on a connection.
        sql(server.root, "VACUUM ANALYZE")

    def pages() -> int:
        query = "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements WHERE query ~ 'celer(iac|y)_'"
        return int(sql(server.root, query)[0][0] or 0)

    with PostgresServer(options=["shared_preload_libraries=pg_stat_statements", "autovacuum=off"]) as server:
        sql(server.root, "CREATE EXTENSION pg_stat_statements")
        yield CountedStore(server.root, copy, pages)


STORES = {"sqlite": on_sqlite, "redis": on_redis, "postgres": on_postgres}
