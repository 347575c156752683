"""The sandbox follows the option `transaction` as the database does: a task is sent if and only if its row stays."""

import asyncio
from contextlib import suppress

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from celeriac import Celeriac
from celeriac.exceptions import BrokerRejected
from celeriac.testing import Sandbox
from support.servers.sql import sql

pytestmark = pytest.mark.slow

INSERT = sa.text("INSERT INTO orders VALUES (:id)")
TAKE = sa.text("DELETE FROM orders RETURNING id")
SCRIPTS = {
    "1 commit 2": [1],
    "1 rollback 2 commit": [2],
    "1 savepoint 2 undo 3 commit": [1, 3],
    "savepoint 1 release rollback": [],
    "savepoint 1 release savepoint 2 undo commit": [1],
    "1 savepoint savepoint 2 release undo commit": [1],
    "1 savepoint 2 commit": [1, 2],
}
"""A number inserts that order and sends its task. The values are the orders that stay."""


@pytest.fixture(scope="module")
def url(postgres_server):
    made = postgres_server.new_database()
    sql(made, "CREATE TABLE orders (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    return made


@pytest.fixture(scope="module")
def engine(url):
    made = sa.create_engine(url.replace("://", "+psycopg://"))
    yield made
    made.dispose()


@pytest.fixture
def sandbox():
    with Celeriac(broker="postgresql://nobody.invalid/shop", set_as_current=False) as app, Sandbox(app) as opened:
        app.task(name="receipt")(lambda order: order)
        yield opened


def follow(script, transaction, app):
    savepoints = []
    actions = {
        "commit": transaction.commit,
        "rollback": transaction.rollback,
        "savepoint": lambda: savepoints.append(transaction.begin_nested()),
        "release": lambda: savepoints.pop().commit(),
        "undo": lambda: savepoints.pop().rollback(),
    }
    for word in script.split():
        if word in actions:
            with suppress(sa.exc.IntegrityError):
                actions[word]()
        else:
            app.send_task("receipt", [int(word)], transaction=transaction)
            transaction.execute(INSERT, {"id": int(word)})
    transaction.close()


def receipts(sandbox):
    return [run.args[0] for run in sandbox.drain()]


@pytest.mark.parametrize(
    "opener",
    [orm.Session, sa.Engine.connect, lambda engine: orm.scoped_session(orm.sessionmaker(engine))],
    ids=["session", "connection", "scoped"],
)
def test_a_task_is_sent_if_its_row_is_committed(sandbox, engine, opener):
    for script, kept in {**SCRIPTS, "1 1 commit rollback 2 commit": [2]}.items():
        follow(script, opener(engine), sandbox.app)
        with engine.begin() as connection:
            assert receipts(sandbox) == sorted(connection.scalars(TAKE)) == kept, script


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
def test_the_commit_of_a_session_counts_inside_a_rollback_fixture(sandbox, engine, mode):
    for script, kept in SCRIPTS.items():
        with engine.connect() as connection:
            connection.begin()
            follow(script, orm.Session(connection, join_transaction_mode=mode), sandbox.app)
            follow("commit", orm.Session(connection, join_transaction_mode=mode), sandbox.app)
            assert receipts(sandbox) == kept, script
        with engine.begin() as connection:
            connection.execute(TAKE)


def test_with_autocommit_a_task_is_sent_at_once(sandbox, engine):
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        sandbox.app.send_task("receipt", [1], transaction=connection)
        assert receipts(sandbox) == [1]


def test_asynchronous_sessions_and_connections_are_followed(sandbox, url):
    async def test():
        engine = create_async_engine(url.replace("://", "+asyncpg://"), poolclass=sa.NullPool)
        async with AsyncSession(engine) as session, engine.connect() as connection, engine.begin() as outer:
            for transaction in (session, connection, AsyncSession(outer, join_transaction_mode="create_savepoint")):
                for order, end in enumerate([transaction.rollback, transaction.commit]):
                    await sandbox.app.tasks["receipt"].aapply_async([order], transaction=transaction)
                    assert receipts(sandbox) == []
                    await end()
                assert receipts(sandbox) == [1]

    asyncio.run(test())


def test_what_cannot_be_followed_is_refused(sandbox, engine, url):
    with psycopg.connect(url) as connection:
        for transaction, problem in [
            (connection, "driver's own"),
            (engine, "is a Engine"),
            (AsyncSession(), "aapply_async"),
        ]:
            with pytest.raises(BrokerRejected, match=problem):
                sandbox.app.send_task("receipt", transaction=transaction)


def test_the_broker_of_the_app_decides_whether_a_transaction_is_accepted(engine):
    with Celeriac(broker="redis://nobody.invalid", set_as_current=False) as app, orm.Session(engine) as session:
        with Sandbox(app), pytest.raises(BrokerRejected, match="the redis broker cannot join"):
            app.send_task("receipt", transaction=session)
        app.conf.broker_url = "memory://"
        with Sandbox(app) as sandbox:
            app.send_task("receipt", transaction=session)
            session.commit()
            sandbox.assert_sent("receipt")
