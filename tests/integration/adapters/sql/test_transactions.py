"""Sending tasks inside the caller's database transaction."""

import asyncio
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from celeriac import chord
from celeriac._core.model.message import Message
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.adapters.sql.dialects import parse_database_url
from celeriac.exceptions import BrokerRejected
from support.databases import new_url, variants
from support.servers.sql import PostgresServer, sql
from support.waiting import eventually

pytestmark = pytest.mark.slow


def engine_of(url):
    return sa.create_engine(parse_database_url(url)[1], poolclass=sa.NullPool, connect_args=unprepared(url))


def unprepared(url):
    """Return the argument that every psycopg connection through PgBouncer needs."""
    return {"prepare_threshold": None} if url.startswith("postgresql:") else {}


def queued(app):
    return [each.message.id for each in app._celeriac.producer.broker().admin.peek("celery", 100)]


@pytest.fixture(scope="module", params=variants("mariadb", "mysql", "pgbouncer", "psycopg2"))
def url(request, tmp_path_factory):
    return new_url(request, request.param, tmp_path_factory.getbasetemp())


@pytest.fixture
def app(url, make_app):
    app = make_app(url)
    app.task(name="add")(lambda x, y: x + y)
    app._celeriac.producer.broker().admin.purge("celery")
    return app


OPENERS = {
    "session": lambda url: orm.Session(engine_of(url)),
    "connection": lambda url: engine_of(url).connect(),
    "driver": lambda url: engine_of(url).dialect.loaded_dbapi.connect(**connect_arguments(url)),
}


def connect_arguments(url):
    engine = engine_of(url)
    return engine.dialect.create_connect_args(engine.url)[1] | unprepared(url)


@pytest.mark.parametrize("kind", OPENERS)
def test_a_task_exists_after_a_commit_and_not_before_or_after_a_rollback(app, url, kind):
    with OPENERS[kind](url) as transaction:
        app.tasks["add"].apply_async((1, 2), transaction=transaction)
        transaction.rollback()
        result = app.tasks["add"].apply_async((3, 4), transaction=transaction)
        assert queued(app) == []
        transaction.commit()
    assert queued(app) == [result.id]


def test_every_way_of_sending_joins_the_transaction(app, url):
    add = app.tasks["add"]
    with orm.Session(engine_of(url)) as session:
        app.send_task("add", (1, 1), transaction=session)
        add.s(1, 1).apply_async(transaction=session)
        (add.s(1, 1) | add.s(1)).apply_async(transaction=session)
        chord((add.s(n, n) for n in range(2)), add.s(1)).apply_async(transaction=session)
        asyncio.run(add.aapply_async((1, 1), transaction=session))
        with app.batch(transaction=session):
            add.delay(1, 1)
            add.apply_async((1, 1), countdown=60)
            add.delay_many([(1, 1), (2, 2)])
        assert queued(app) == []
        session.commit()
    assert len(queued(app)) == 10


def test_a_savepoint_that_is_rolled_back_takes_its_task_with_it(app, url):
    with orm.Session(engine_of(url)) as session, session.begin():
        kept = app.send_task("add", transaction=session)
        savepoint = session.begin_nested()
        app.send_task("add", transaction=session)
        savepoint.rollback()
    assert queued(app) == [kept.id]


def test_a_connection_to_another_database_is_refused_and_stays_usable(app, url):
    other = "postgres" if url.startswith("postgresql") else "mysql"
    with engine_of(f"{url.rpartition('/')[0]}/{other}").connect() as connection:
        with pytest.raises(BrokerRejected, match="another database"):
            app.send_task("add", transaction=connection)
        assert connection.scalar(sa.select(1)) == 1
    with engine_of("sqlite://").connect() as connection, pytest.raises(BrokerRejected, match="connected to sqlite"):
        app.send_task("add", transaction=connection)
    with pytest.raises(BrokerRejected, match="transaction is a Engine"):
        app.send_task("add", transaction=engine_of(url))
    assert queued(app) == []


def test_a_connection_to_a_standby_is_refused_and_stays_usable(postgres_server, make_app):
    app = make_app(postgres_server.new_schema())
    with PostgresServer() as standby:
        standby.stop()
        (standby.folder / "data" / "standby.signal").touch()
        standby.start()
        with psycopg.connect(standby.root) as connection:
            with pytest.raises(BrokerRejected, match="another database"):
                app.send_task("add", transaction=connection)
            assert connection.execute("SELECT pg_is_in_recovery()").fetchone() == (True,)


def test_a_unique_call_that_is_rolled_back_leaves_its_key_free(app, url):
    once = app.task(name="once", unique_for=60)(lambda: None)
    with orm.Session(engine_of(url)) as session:
        once.apply_async(transaction=session)
    assert queued(app) == []
    assert once.delay().id == once.delay().id
    assert len(queued(app)) == 1


def test_other_brokers_refuse_a_transaction(make_app):
    with engine_of("sqlite://").connect() as connection, pytest.raises(BrokerRejected, match="memory broker"):
        make_app().send_task("add", transaction=connection)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_asynchronous_session_sends_through_run_sync(postgres_server, make_app, driver):
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    app = make_app(postgres_server.new_schema())

    async def send():
        engine = create_async_engine(postgres_server.root.replace("://", f"+{driver}://"), poolclass=sa.NullPool)
        async with AsyncSession(engine) as session:
            await session.run_sync(lambda sync: app.send_task("add", transaction=sync))
            await session.rollback()
        async with AsyncSession(engine) as session, session.begin():
            with pytest.raises(BrokerRejected, match="run_sync"):
                app.send_task("add", transaction=session)
            return await session.run_sync(lambda sync: app.send_task("add", transaction=sync))

    result = asyncio.run(send())
    assert queued(app) == [result.id]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_every_awaited_send_joins_an_asynchronous_transaction(postgres_server, make_app, driver):
    from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine

    app = make_app(postgres_server.new_schema())
    add = app.task(name="add")(lambda x, y: x + y)
    once = app.task(name="once", unique_for=60)(lambda: None)

    async def send(transaction):
        await add.aapply_async((1, 1), transaction=transaction)
        await app.asend_task("add", (1, 1), transaction=transaction)
        await chord([add.s(1, 1)], add.s(1)).aapply_async(transaction=transaction)
        await app.AsyncResult("order").anotify("paid", transaction=transaction)
        async with app.batch(transaction):
            await add.adelay(1, 1)
            await add.adelay_many([(1, 1)])
            await once.adelay_many([()])
        await once.aapply_async(transaction=transaction)
        await add.adelay_many([(1, 1)] * 3, transaction=transaction, priority=1)
        await once.adelay_many([()], transaction=transaction)

    async def test():
        engine = create_async_engine(postgres_server.root.replace("://", f"+{driver}://"), poolclass=sa.NullPool)
        scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        for transaction in (AsyncSession(engine), scoped, await engine.connect()):
            await send(transaction)
            await transaction.rollback()
            await send(transaction)
            assert queued(app) == []
            await transaction.commit()
            await transaction.close()
            assert app._celeriac.producer.broker().admin.purge("celery") == 12

    asyncio.run(test())


@pytest.mark.never_rerun
def test_a_committed_task_survives_the_death_of_its_sender(postgres_server, make_app):
    url = postgres_server.new_schema()
    program = f"""
import os, psycopg, celeriac
connection = psycopg.connect({postgres_server.root!r}, row_factory=psycopg.rows.dict_row)
app = celeriac.Celeriac(broker={url!r})
app.send_task("add", task_id="committed", transaction=connection)
connection.commit()
app.send_task("add", task_id="uncommitted", transaction=connection)
os.kill(os.getpid(), 9)
"""
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -signal.SIGKILL
    assert queued(make_app(url)) == ["committed"]


def test_a_send_issues_no_notify_and_so_allows_a_two_phase_commit(postgres_server, make_app):
    """PostgreSQL 15 refuses to prepare a transaction that has sent a notification; see its page on NOTIFY.

    It also commits such transactions one at a time, so this test stands for the rate of the caller's commits too.
    """
    app = make_app(postgres_server.new_schema())
    with orm.Session(engine_of(postgres_server.root), twophase=True) as session:
        result = app.send_task("add", transaction=session)
        session.prepare()
        assert len(sql(postgres_server.root, "SELECT gid FROM pg_prepared_xacts")) == 1
        assert queued(app) == []
        session.commit()
    assert queued(app) == [result.id]


def test_a_send_in_a_transaction_wakes_a_consumer_and_does_not_make_it_poll(postgres_server):
    with closing(SqlBroker(postgres_server.new_schema(), {"polling_interval": 1e-9})) as broker:
        broker.open()
        assert broker.wakeups.listen(["q"]) is not None
        broker.take(["q"], 1, 0)
        with psycopg.connect(postgres_server.root) as connection:
            broker.transactions.publish_in(connection, [Message("a", "add", "q", b"{}", b"")])
        eventually(lambda: "q" in broker.wakeups.woken_queues())
        assert len(broker.take(["q"], 1, 0)) == 1
        eventually(lambda: not broker.wakeups.has_changed())


@pytest.mark.parametrize(
    "factories",
    [
        {"row_factory": psycopg.rows.scalar_row},
        {"row_factory": psycopg.rows.kwargs_row(SimpleNamespace)},
        {"cursor_factory": psycopg.RawCursor},
        {"cursor_factory": psycopg.ClientCursor},
    ],
)
def test_a_connection_may_have_any_row_and_cursor_factory(postgres_server, make_app, factories):
    app = make_app(postgres_server.new_schema())
    with psycopg.connect(postgres_server.root, **factories) as connection:
        result = app.send_task("add", transaction=connection)
    assert queued(app) == [result.id]


@pytest.mark.parametrize("kind", OPENERS)
def test_the_table_is_found_whatever_the_search_paths_are(postgres_server, make_app, kind):
    database = postgres_server.new_database()
    ours, theirs = "public", "shop"
    sql(database, f"CREATE SCHEMA {theirs}")
    url = f"{database}?options=-csearch_path%3D"
    first = make_app(url + ours).send_task("add")
    app = make_app(f"{url}{theirs},{ours}")
    with OPENERS[kind](url + theirs) as transaction:
        second = app.send_task("add", transaction=transaction)
        transaction.commit()
    assert queued(app) == [first.id, second.id]


def test_the_sql_broker_joins_a_transaction_on_sqlite_too(tmp_path):
    url = f"sqlite:///{tmp_path}/site.db"
    broker = SqlBroker(url, {})
    broker.open()
    with engine_of(url).connect() as connection:
        for name, end in (("dropped", connection.rollback), ("kept", connection.commit)):
            broker.transactions.publish_in(connection, [Message(name, "add", "q", b"{}", b"")])
            end()
    assert [each.message.id for each in broker.admin.peek("q", 9)] == ["kept"]
    with closing(sqlite3.connect(tmp_path / "site.db")) as connection, connection:
        connection.row_factory = lambda _cursor, _row: object()
        broker.transactions.publish_in(connection, [Message("driver", "add", "q", b"{}", b"")])
    assert len(broker.admin.peek("q", 9)) == 2
    broker.close()
