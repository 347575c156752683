"""SQLAlchemy transactions around durable calls."""

import asyncio
from contextlib import closing, suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from celeriac import durable


class Base(orm.DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    amount = orm.mapped_column(sa.Integer)


@pytest.fixture
def engine(tmp_path):
    made = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    Base.metadata.create_all(made)
    with made.begin() as connection:
        insert(connection)
    return made


def count(holder):
    return holder.scalar(sa.text("SELECT count(*) FROM ledger"))


def insert(holder):
    holder.execute(sa.insert(Entry))


def insert_after_with(holder):
    holder.execute(sa.text("WITH one AS (SELECT 1) INSERT INTO ledger (amount) SELECT * FROM one"))


def add(session):
    session.add(Entry())


def change(session):
    session.get(Entry, 1).amount = 5


def delete(session):
    session.delete(session.get(Entry, 1))


def commit_and_read(holder):
    insert(holder)
    holder.commit()
    return count(holder)


OPENERS = {
    "session block": lambda engine: orm.sessionmaker(engine).begin(),
    "connection block": lambda engine: engine.begin(),
    "session": orm.Session,
    "scoped": lambda engine: closing(orm.scoped_session(orm.sessionmaker(engine))),
    "connection": lambda engine: engine.connect(),
    "autocommit": lambda engine: engine.execution_options(isolation_level="AUTOCOMMIT").connect(),
}


def order_task(app, engine, opener, work):
    @app.task(durable=True)
    def order():
        with OPENERS[opener](engine) as holder:
            count(holder)
            durable.step("invoice", work, holder)
            durable.sleep("cool off", 0)
            durable.step("shipment", work, holder)

    return order


@pytest.mark.parametrize(
    ("opener", "work", "problem"),
    [
        ("session block", insert, "called inside the transaction of a SQLAlchemy session"),
        ("connection block", insert, "called inside the transaction of a SQLAlchemy connection"),
        ("connection", insert, "left changes in the transaction of a SQLAlchemy connection"),
        ("scoped", add, "left changes"),
        *[("session", work, "left changes") for work in (insert, insert_after_with, add, change, delete)],
    ],
)
def test_a_step_whose_rows_could_be_rolled_back_is_not_recorded(app, sandbox, engine, opener, work, problem):
    order = order_task(app, engine, opener, work)
    sent = order.delay()
    for result in (sent, order.apply()):
        with pytest.raises(RuntimeError, match=f"invoice.*{problem}"):
            result.get()
    assert sandbox.steps(sent) == []


@pytest.mark.parametrize(
    ("opener", "work"), [("session", commit_and_read), ("connection", commit_and_read), ("autocommit", insert)]
)
def test_a_transaction_that_has_only_read_is_allowed(app, sandbox, engine, opener, work):
    order_task(app, engine, opener, work).delay().get()
    with engine.connect() as connection:
        assert count(connection) == 3


def test_the_changes_of_the_body_and_of_a_loop_count_and_those_of_a_failed_step_at_a_wait(app, sandbox, engine):
    def items(_cursor, session):
        add(session)
        yield 1
        session.commit()

    def fail(session):
        add(session)
        raise KeyError

    @app.task(durable=True)
    def order(writer):
        with orm.Session(engine) as session:
            if writer == "body":
                add(session)
            if writer == "loop":
                durable.loop("import", items, session)
            with suppress(KeyError):
                durable.step("charge", fail, session)
            if writer == "step, then a wait":
                durable.sleep("cool off", 1)
            return durable.step("refund", str, "refunded")

    assert order.delay("step").get() == "refunded"
    assert "called inside" in str(order.delay("step, then a wait").get(propagate=False))
    assert "called inside" in str(order.delay("body").get(propagate=False))
    assert "left changes" in str(order.delay("loop").get(propagate=False))


def test_the_transaction_of_a_test_does_not_count(app, sandbox, engine):
    def book():
        insert(connection)
        with orm.Session(connection, join_transaction_mode="create_savepoint") as session:
            return commit_and_read(session)

    @app.task(durable=True)
    def order():
        return [durable.step(name, book) for name in "ab"]

    with engine.begin() as connection:
        assert order.delay().get() == [3, 5]
        assert order.apply().get() == [7, 9]


@pytest.mark.parametrize(
    ("opener", "problem"),
    [("session block", "called inside"), ("connection block", "called inside"), ("session", "left changes")],
)
def test_an_asynchronous_transaction_counts_only_for_those_who_use_it(app, sandbox, engine, opener, problem):
    database = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool)
    sessions = async_sessionmaker(database)
    begin = {"session block": sessions.begin, "connection block": database.begin, "session": sessions}[opener]

    async def book(has_written, may_commit):
        async with sessions.begin() as session:
            await session.run_sync(insert)
            has_written.set()
            await may_commit.wait()

    @app.task(durable=True)
    async def order():
        has_written = asyncio.Event()
        may_commit = asyncio.Event()
        booking = asyncio.ensure_future(durable.astep("own", book, has_written, may_commit))
        await has_written.wait()
        try:
            await durable.astep("beside", str)
        finally:
            may_commit.set()
        await booking
        async with begin() as holder:
            await durable.astep("shared", holder.run_sync, insert)

    result = order.delay()
    with pytest.raises(RuntimeError, match=f"shared.*{problem}"):
        result.get()
    assert sorted(sandbox.steps(result)) == ["beside", "own"]
