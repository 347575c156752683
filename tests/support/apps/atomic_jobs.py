"""Atomic transfers between accounts. With ``SITE_DATABASE``, this is also a Django project on ``django://``."""

import json
import os
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, copy_context
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.orm import Session, registry

from celeriac import Celeriac, Task, durable, group
from celeriac.exceptions import BrokerRejected, Ignore, Reject

IS_DJANGO = "SITE_DATABASE" in os.environ
if IS_DJANGO:
    from django.db import connection, transaction

    SECRET_KEY = "test"
    INSTALLED_APPS = ["celeriac.contrib.django"]
    DATABASES = {"default": {"CONN_MAX_AGE": 600, **json.loads(os.environ["SITE_DATABASE"])}}
    if DATABASES["default"]["ENGINE"].endswith("mysql"):
        import pymysql

        pymysql.install_as_MySQLdb()

app = Celeriac("bank", broker="django://" if IS_DJANGO else os.environ["BANK_URL"])
app.conf.update(json.loads(os.environ.get("BANK_SETTINGS", "{}")))


def run(task, statement):
    if IS_DJANGO:
        with connection.cursor() as cursor:
            cursor.execute(statement)
    else:
        task.connection.exec_driver_sql(statement)


def note(name):
    """Count an event outside the database, and return how often it has happened."""
    with Path(name).open("a") as file:
        file.write(f"{os.getpid()}\n")
    return len(Path(name).read_text().splitlines())


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def driver_of(task):
    return connection.connection if IS_DJANGO else task.connection.connection.dbapi_connection


def cut(driver):
    descriptor = getattr(driver, "_sock", driver).fileno()
    with socket.socket(fileno=os.dup(descriptor)) as sock:
        sock.shutdown(socket.SHUT_RDWR)


def cut_at_commit(task, *, is_committed):
    """Break the connection before the server gets the commit, or before the worker gets its reply."""
    driver = driver_of(task)

    def commit(*_):
        if IS_DJANGO:
            del connection._commit
        if is_committed:
            driver.commit()
        cut(driver)
        driver.cursor().execute("SELECT 1")

    if IS_DJANGO:
        connection._commit = commit
    else:
        sa.event.listen(task.connection, "commit", commit)


def swallow(task):
    with suppress(Exception):
        run(task, "SELECT nothing FROM nowhere")


def in_savepoint(task):
    with suppress(Exception), transaction.atomic() if IS_DJANGO else task.connection.begin_nested():
        run(task, "UPDATE accounts SET balance = 0")
        run(task, "SELECT nothing FROM nowhere")


def deadlock_in_savepoint(task):
    """Do what InnoDB does to the loser of a deadlock."""
    with transaction.atomic() if IS_DJANGO else task.connection.begin_nested():
        run(task, "ROLLBACK")
        run(task, "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213")


def close_and_send(task):
    (connection if IS_DJANGO else task.connection).close()
    with suppress(BrokerRejected):
        book.delay("never")


def in_session(task):
    with Session(task.connection) as session:
        session.execute(sa.text("SELECT 1"))
        session.commit()


@registry().mapped
class Account:
    __table__ = sa.Table(
        "accounts", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("balance", sa.Integer)
    )


def change_in_session(task):
    with Session(task.connection) as session:
        session.scalars(sa.select(Account)).first().balance += 1


def fail(error):
    raise error


def call_another(task):
    with suppress(ValueError):
        spoil()


ACTIONS = {
    "kill": lambda _: die(),
    "pause": lambda task: wait_for(f"{task.request.id}.go"),
    "cut": lambda task: cut(driver_of(task)),
    "cut and go on": lambda task: (cut(driver_of(task)), swallow(task)),
    "lose commit": lambda task: cut_at_commit(task, is_committed=False),
    "lose reply": lambda task: cut_at_commit(task, is_committed=True),
    "conflict": lambda task: run(task, "DO $$ BEGIN RAISE serialization_failure; END $$"),
    "defer conflict": lambda task: run(task, "INSERT INTO conflicts VALUES (1)"),
    "defer violation": lambda task: run(task, "INSERT INTO singles VALUES (1), (1)"),
    "raise": lambda _: fail(ValueError("no")),
    "autoretry": lambda _: fail(KeyError("again")),
    "retry": lambda task: task.retry(countdown=0),
    "retry quietly": lambda task: task.retry(countdown=0, throw=False),
    "ignore": lambda _: fail(Ignore()),
    "requeue": lambda _: fail(Reject("later", requeue=True)),
    "reject": lambda _: fail(Reject("never")),
    "replace": lambda task: task.replace(echo.s(1)),
    "commit": lambda task: transaction.commit() if IS_DJANGO else task.connection.commit(),
    "rollback": lambda task: transaction.set_rollback(True) if IS_DJANGO else task.connection.rollback(),
    "close": close_and_send,
    "deadlock": deadlock_in_savepoint,
    "swallow": swallow,
    "savepoint": in_savepoint,
    "session": in_session,
    "session closed": change_in_session,
    "session left": lambda task: Session(task.connection).add(Account(id=99, balance=1)),
    "call": call_another,
    "end chain": lambda task: setattr(task.request, "chain", None),
    "bad callback": lambda _: transaction.on_commit(lambda: fail(ValueError("late"))),
}


class Transfer(Task):
    def on_success(self, retval, task_id, args, kwargs):
        if (after := kwargs.get("after")) and note(f"{task_id}.ends") <= kwargs.get("times", 1):
            ACTIONS[after](self)


@app.task(name="transfer", base=Transfer, bind=True, atomic=True, autoretry_for=(KeyError,), default_retry_delay=0)
def transfer(self, source, target, amount, *, during="", after="", times=1):
    """`during` happens in the first run of the body, and `after` between the commit and the report to the node."""
    for account, change in sorted([(source, -amount), (target, amount)]):
        run(self, f"UPDATE accounts SET balance = balance + {change} WHERE id = {account}")
    (book.delay_on_commit if IS_DJANGO else book.delay)(self.request.id)
    runs = note(f"{self.request.id}.runs")
    if during == "unencodable":
        return object()
    if during and runs == 1:
        ACTIONS[during](self)
    return amount


@app.task(name="book", bind=True, atomic=True, ignore_result=True)
def book(self, task_id):
    run(self, f"INSERT INTO ledger VALUES ('{task_id}')")


@app.task(name="spoil", bind=True, atomic=True)
def spoil(self):
    run(self, "UPDATE accounts SET balance = 0")
    raise ValueError("undone")


@app.task(name="move", bind=True, atomic=True)
def move(self, source, target, amount):
    """Locks its rows in any order, so that it sometimes deadlocks."""
    run(self, f"UPDATE accounts SET balance = balance - {amount} WHERE id = {source}")
    run(self, f"UPDATE accounts SET balance = balance + {amount} WHERE id = {target}")
    if amount % 10:
        run(self, f"INSERT INTO ledger VALUES ('{self.request.id}')")
    else:
        book.delay(self.request.id)
    return amount


contexts = []


@app.task(name="once", bind=True, atomic=True, unique_for=60)
def once(self):
    run(self, "INSERT INTO ledger VALUES ('thread')")


@app.task(name="send_from_thread", atomic=True)
def send_from_thread(how, fails):
    sends = {
        "delay": lambda: book.delay("thread"),
        "group": lambda: group([book.s("thread")]).delay(),
        "unique": lambda: [once.delay(), once.delay()],
    }
    with ThreadPoolExecutor(1) as executor:
        if how == "without context":
            executor.submit(sends["delay"]).result()
        else:
            executor.submit(copy_context().run, sends[how]).result()
    if fails:
        raise ValueError("undone")


@app.task(name="leave_context", atomic=True)
def leave_context(fails):
    contexts.append(copy_context())
    if fails:
        raise ValueError("undone")


@app.task(name="send_late")
def send_late(how, fails):
    with suppress(ValueError):
        Context().run(leave_context, fails)  # a task's body must not call it
    signature = group([book.s("late")]) if how == "group" else book.s("late")
    with ThreadPoolExecutor(1) as executor:
        executor.submit(contexts.pop().run, signature.delay).result()


@app.task(name="book_in_place")
def book_in_place(how):
    if how == "apply":
        book.apply(["in place"])
    else:
        book("in place")


@app.batch_task(name="book_in_batch", size=1, wait=0.1)
def book_in_batch(items):
    book(items[0])


@app.task(name="book_in_step", durable=True)
def book_in_step():
    with suppress(Exception):
        durable.step("book", book, "in place")


@app.task(name="purchase", durable=True)
def purchase(during=""):
    with durable.undo("pay", app.signature("transfer", (1, 0, 5), {"during": during})):
        durable.call("pay", app.signature("transfer", (0, 1, 5)))
        return durable.wait_for("delivery")


@app.task(name="call_in_hook", on_success=lambda *_: leave_note())
def call_in_hook():
    pass


@app.task(name="leave_note", atomic=True)
def leave_note():
    note("hooks")


@app.task(name="echo")
def echo(value):
    note("echoes")
    return value
