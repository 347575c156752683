"""The sender announces the commit of a transaction in which it has sent tasks."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import closing

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from celeriac._core.model.ids import random_id
from celeriac._core.model.message import Message
from celeriac._core.system.fork import before_worker_fork
from celeriac.adapters.sql import commits
from support.processes import run_python
from support.servers.sql import PgBouncer, sql
from support.sql_probe import SqlProbe
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


def threads():
    return {thread for thread in threading.enumerate() if thread.name == "sql-commits"}


class Sender:
    """A broker, a connection of its caller, and a listener."""

    def __init__(self, url, broker, connection, notifications):
        self.url = url
        self.broker = broker
        self.connection = connection
        self.notifications = notifications
        self._other_threads = threads()

    def send(self, queue="q", connection=None, **fields):
        message = Message(random_id(), "job", queue, b"{}", b"[]", **fields)
        self.broker.transactions.publish_in(connection or self.connection, [message])

    def has_thread(self):
        return bool(threads() - self._other_threads)

    def announced(self):
        """Wait until the thread has ended, and return the payloads that it has sent."""
        eventually(lambda: not self.has_thread())
        sql(self.url, "NOTIFY celeriac, 'end'")
        payloads = []
        eventually(lambda: (payloads.extend(self.notifications.received()), "end" in payloads)[-1])
        return sorted(payloads[:-1])

    def await_checks(self):
        """Wait until one check has begun and ended."""
        probe = SqlProbe(self.broker)
        eventually(lambda: len(probe.requests) >= 2)


@pytest.fixture
def sender(postgres_server, opened, listen):
    url = postgres_server.new_database_with_tables()
    with closing(psycopg.connect(url)) as connection:
        yield Sender(url, opened(url), connection, listen(url))


def engine_of(url):
    return sa.create_engine(url.replace("://", "+psycopg://"), poolclass=sa.NullPool)


def test_a_commit_is_announced_once_for_each_queue_and_not_before(sender):
    for queue in ("a", "a", "b"):
        sender.send(queue)
    sender.send("c", lane="fair:a")
    sender.await_checks()
    assert sender.notifications.received() == []

    sender.connection.commit()
    assert sender.announced() == ["queue a", "queue b", "queue c"]


def test_a_rollback_is_not_announced(sender):
    sender.send()
    sender.connection.rollback()
    assert sender.announced() == []


def test_a_connection_that_commits_each_statement_is_announced(sender):
    sender.connection.autocommit = True
    sender.send()
    assert sender.announced() == ["queue q"]


def test_the_end_of_a_savepoint_is_not_the_commit(sender):
    with sender.connection.transaction():
        with sender.connection.transaction(force_rollback=True):
            sender.send()
        with sender.connection.transaction():
            sender.send()
        sender.await_checks()
        assert sender.notifications.received() == []
    assert sender.announced() == ["queue q"]


def test_a_two_phase_commit_is_announced_after_its_second_phase(sender):
    with orm.Session(engine_of(sender.url), twophase=True) as session:
        sender.send(connection=session)
        session.prepare()
        sender.await_checks()
        assert sender.notifications.received() == []
        session.commit()
    assert sender.announced() == ["queue q"]


def test_the_first_due_time_of_each_queue_is_announced(sender):
    due_at = time.time() + 3600
    for later_s in (2, 0, 1):
        sender.send(eta_at=due_at + later_s)
    sender.send()
    sender.connection.commit()
    assert sender.announced() == [f"delay {due_at} q", "queue q"]


def test_the_transaction_of_an_atomic_task_is_announced(sender):
    transaction = sender.broker.transactions.task_transaction()
    transaction.begin(None)
    sender.send(connection=transaction.connection)
    transaction.commit()
    assert sender.announced() == ["queue q"]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_asynchronous_transaction_is_announced(sender, make_app, driver):
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    app = make_app(sender.url)

    async def send():
        engine = create_async_engine(sender.url.replace("://", f"+{driver}://"), poolclass=sa.NullPool)
        async with AsyncSession(engine) as session, session.begin():
            await app.asend_task("job", transaction=session)

    asyncio.run(send())
    assert sender.announced() == ["queue celery"]


def test_an_open_transaction_does_not_hold_up_the_announcement_of_a_later_one(sender):
    sender.send("open")
    with psycopg.connect(sender.url) as other:
        sender.send("committed", other)
    assert eventually(sender.notifications.received) == ["queue committed"]


def test_commits_that_follow_an_announcement_closely_share_the_next(sender, monkeypatch):
    monkeypatch.setattr(commits, "_SHARE_S", 600)
    sender.send()
    sender.connection.commit()
    assert eventually(sender.notifications.received) == ["queue q"]
    announcer = sender.broker.transactions.announcer
    eventually(lambda: not announcer._open)

    for _ in range(5):
        sender.send()
        sender.connection.commit()
        assert sender.notifications.received() == []
    monkeypatch.undo()
    announcer._check_at = 0
    announcer._interrupt.set()
    assert sender.announced() == ["queue q"]


def test_a_send_during_a_check_is_announced_although_that_check_sees_the_commit(sender):
    def send_and_commit(*_):
        if threading.current_thread().name == "sql-commits" and not has_sent.is_set():
            has_sent.set()
            sender.send("second")
            sender.connection.commit()

    has_sent = threading.Event()
    sa.event.listen(sender.broker.database.pool.engine, "checkout", send_and_commit)
    sender.send("first")
    assert set(sender.announced()) == {"queue first", "queue second"}


def test_a_transaction_that_stays_open_for_long_is_given_up(sender, monkeypatch):
    sender.send()
    sender.await_checks()
    monkeypatch.setattr(commits, "_OPEN_MAX_S", 0)
    eventually(lambda: not sender.has_thread())
    sender.connection.commit()
    assert sender.announced() == []


def test_a_sender_stops_asking_while_nobody_listens(sender, listen, monkeypatch):
    monkeypatch.setattr(commits, "_UNHEARD_S", 600)
    sender.notifications.connection.execute("SELECT pg_advisory_unlock_all()")
    sender.send()
    eventually(lambda: not sender.has_thread())  # although the transaction is open

    probe = SqlProbe(sender.broker)
    sender.connection.commit()
    sender.send()
    sender.connection.commit()
    assert sender.announced() == []
    assert probe.requests == []

    listen(sender.url)
    sender.broker.transactions.announcer._unheard_until = 0
    sender.send()
    sender.connection.commit()
    assert sender.announced() == ["queue q"]


def test_a_commit_is_announced_although_the_brokers_connection_was_lost(sender):
    sender.send()
    sender.await_checks()
    sender.connection.execute(
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity "
        "WHERE datname = current_database() AND pid NOT IN (pg_backend_pid(), %s)",
        [sender.notifications.connection.info.backend_pid],
    )
    sender.connection.commit()
    assert sender.announced() == ["queue q"]


@pytest.mark.parametrize("event", ["close", "fork of a worker"])
def test_the_thread_ends_although_a_transaction_is_open(sender, event):
    sender.send()
    assert sender.has_thread()
    if event == "close":
        sender.broker.close()
    else:
        before_worker_fork()
    eventually(lambda: not sender.has_thread())


SCRIPT = """
import sys, threading, time, psycopg, celeriac

url, console_url = sys.argv[1:]
console = psycopg.connect(console_url, autocommit=True, row_factory=psycopg.rows.dict_row)
connection = psycopg.connect(url, prepare_threshold=None)
app = celeriac.Celeriac(broker=url)
app.conf.broker_connection_timeout = 3600
app.send_task("job", transaction=connection)

# The pooler hands out no further server connection, and lets the transaction in progress end.
threading.Thread(target=psycopg.connect(console_url, autocommit=True).execute, args=["PAUSE"], daemon=True).start()
while not any(pool["cl_waiting"] for pool in console.execute("SHOW POOLS")):
    time.sleep(0.01)

app.send_task("job", transaction=connection)
connection.commit()
assert "sql-commits" in [thread.name for thread in threading.enumerate()]
"""


@pytest.mark.parametrize("ending", ["exit", "close", "gevent"])
def test_no_send_commit_or_exit_waits_for_a_check_that_a_pooler_holds_up(sender, postgres_server, tmp_path, ending):
    before = "from gevent import monkey; monkey.patch_all()" if ending == "gevent" else ""
    after = "app.close()" if ending == "close" else ""
    with PgBouncer(postgres_server) as pooler:
        url = sender.url.replace(f":{postgres_server.port}/", f":{pooler.port}/")
        console_url = pooler.root.removesuffix("postgres") + "pgbouncer"
        arguments = ["-c", before + SCRIPT + after, url, console_url]
        done = run_python(arguments, cwd=tmp_path, timeout_s=WAIT_S, new_interpreter=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert len(sender.broker.take(["celery"], 9, 0)) == 2
