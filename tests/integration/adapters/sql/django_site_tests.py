"""The tests of the project in `django_jobs`, for Django's runner and for pytest-django."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import call_command
from django.db import IntegrityError, connection, models, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, tag
from django_api_jobs import own_id
from django_jobs import WAIT_S, app, is_connected, join, note, once, query
from django_tasks.exceptions import TaskResultDoesNotExist

from celeriac import Celeriac, chord, group
from celeriac.exceptions import BrokerUnavailable
from celeriac.testing import Sandbox, start_worker

# As a module that is imported before the test database exists might do. The connections lead to the real database.
app._celeriac.producer.broker()
app._celeriac.state_store.open("the tests")


def stored():
    return len(query("SELECT id FROM celeriac_message"))


@contextmanager
def rolled_back(using="default"):
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)


def slow_header():
    yield note.s("a")
    threading.Event().wait(0.2)  # time for a thread that publishes in the background
    yield note.s("b")


async def in_a_coroutine():
    note.delay("blocking")
    async with app.batch():
        await note.adelay("batch")


SENDS = {
    "delay": (1, lambda: note.delay("a")),
    "delay_on_commit": (1, lambda: note.delay_on_commit("a")),
    "unique": (2, lambda: [once.delay("a"), once.delay("a")]),
    "unique on commit": (2, lambda: [once.delay_on_commit("b"), once.delay_on_commit("b")]),
    "group": (2, lambda: group(note.s("a"), note.s("b")).delay()),
    "chord": (2, lambda: chord([note.s("a"), note.s("b")])(join.s())),
    "chord of a generator": (2, lambda: chord(slow_header(), join.s()).delay()),
    "adelay": (1, lambda: async_to_sync(note.adelay)("a")),
    "delay_many": (2, lambda: note.delay_many([("a",), ("b",)])),
    "adelay_many": (2, lambda: async_to_sync(note.adelay_many)([("a",), ("b",)])),
    "awaited unique": (1, lambda: async_to_sync(once.adelay)("c")),
    "awaited chord": (1, async_to_sync(chord([note.s("a")], join.s()).aapply_async)),
    "coroutine": (2, async_to_sync(in_a_coroutine)),
    "enqueue": (1, own_id.enqueue),
    "aenqueue": (1, async_to_sync(own_id.aenqueue)),
}
"""Each way to send, and the number of messages that it stores."""


class Isolation:
    """Each test finds nothing that the other one has left."""

    def test_first(self):
        assert [query(f"SELECT 1 FROM celeriac_{name}") for name in ("message", "kv", "chord")] == [[], [], []]
        assert app.AsyncResult("known").state == "PENDING"
        app.backend.store_result("known", 1, "SUCCESS")
        assert app.AsyncResult("known").state == "SUCCESS"
        for _, send in SENDS.values():
            send()
        assert "sql-commits" not in [thread.name for thread in threading.enumerate()]  # it would outlive the test
        unsent_duplicates = 0 if connection.in_atomic_block else 2  # of a transaction, the worker merges them
        assert stored() == sum(count for count, _ in SENDS.values()) - unsent_duplicates

    test_second = test_first


on_redis = Celeriac(broker="redis://broker.invalid", set_as_current=False)


@on_redis.task(name="count", shared=False)
def count_rows():
    return stored()


@on_redis.task(name="awaited count", shared=False)
async def await_count():
    return await sync_to_async(stored)()


@on_redis.task(name="delegated count", shared=False)
async def delegate_count():
    return await (await count_rows.adelay())


async def count_on_commit():
    count_rows.delay_on_commit()


COUNTS = (count_rows, await_count, delegate_count)


class Paused(models.Model):
    """A table with a primary key that every test finds empty."""

    queue = models.CharField(primary_key=True, max_length=255)

    class Meta:
        app_label = "unmanaged"
        db_table = "celeriac_paused_queue"
        managed = False

    def __str__(self):
        return self.queue


INSERTS = {
    "create": lambda name: Paused.objects.create(queue=name),
    "bulk": lambda name: Paused.objects.bulk_create([Paused(queue=name)]),
    "raw": lambda name: query(f"INSERT INTO celeriac_paused_queue VALUES ('{name}')"),
}


@on_redis.task(name="insert twice", shared=False)
def insert_twice(way, prefix=""):
    for _ in range(2):
        INSERTS[way](prefix + way)


@on_redis.task(name="awaited insert twice", shared=False)
async def await_insert_twice(way):
    await sync_to_async(insert_twice.run)(way, "awaited ")


@on_redis.task(name="insert twice in a block", shared=False)
def insert_twice_in_a_block(way):
    with transaction.atomic(savepoint=False):
        insert_twice.run(way, "undone ")


class InSandbox:
    """The sandbox commits and rolls back what the broker would."""

    def test_sandbox(self):
        for name, (count, send) in SENDS.items():
            if name == "coroutine":  # its blocking call is on another thread, as it is outside tests
                continue
            with Sandbox(app) as sandbox:
                with rolled_back():
                    send()
                with transaction.atomic(), suppress(KeyError), transaction.atomic():
                    send()
                    raise KeyError
                with transaction.atomic():
                    with transaction.atomic():
                        send()
                    assert (sandbox.drain(), sandbox.sent) == ([], []), name
                assert len(sandbox.sent) == count, name
        assert stored() == 0

    def test_delay_on_commit_with_another_broker(self):
        with Sandbox(on_redis) as sandbox:
            with rolled_back():
                count_rows.delay_on_commit()
            with transaction.atomic():
                with rolled_back():
                    count_rows.delay_on_commit()
                with transaction.atomic():
                    count_rows.delay_on_commit()
                assert sandbox.sent == []
            assert len(sandbox.sent) == 1
            count_rows.delay_on_commit()
            assert len(sandbox.sent) == 2

    def test_a_call_on_commit_has_the_arguments_from_the_time_of_the_call(self):
        store = on_redis.task(lambda ids: None, name="store", shared=False)
        ids = [1, 2]
        with Sandbox(on_redis) as sandbox:
            with transaction.atomic():
                store.delay_on_commit(ids)
                store.delay_on_commit(ids=ids)
                store.apply_async_on_commit([ids])
                store.apply_async_on_commit(kwargs={"ids": ids})
                ids.clear()
            sandbox.assert_sent(store, ([1, 2],), times=4)

    def test_delay_on_commit_in_a_coroutine_follows_the_transaction_of_its_caller(self):
        with Sandbox(on_redis) as sandbox:
            with rolled_back():
                async_to_sync(count_on_commit)()
            with transaction.atomic():
                async_to_sync(count_on_commit)()
                assert sandbox.sent == []
            async_to_sync(count_on_commit)()
            assert len(sandbox.sent) == 2

    def test_tasks_see_the_rows_of_the_test(self):
        note.delay("a row")
        with Sandbox(on_redis):
            assert [task.delay().get() for task in COUNTS] == [1, 1, 1]

    def test_a_tasks_integrity_error_undoes_what_it_would_in_a_worker(self):
        with Sandbox(on_redis) as sandbox:
            tasks = (insert_twice, await_insert_twice, insert_twice_in_a_block)
            results = [task.delay(way) for task in tasks for way in INSERTS]
            sandbox.drain()
            assert all(isinstance(result.result, IntegrityError) for result in results)
        assert {row.queue for row in Paused.objects.all()} == {*INSERTS, *(f"awaited {way}" for way in INSERTS)}

    async def test_tasks_see_the_rows_of_an_async_test(self):
        await note.adelay("a row")
        with Sandbox(on_redis) as sandbox:
            for task in COUNTS:
                drained = await task.adelay()
                sandbox.drain()
                assert drained.result == 1
            for task in COUNTS:
                assert await (await task.adelay()) == 1
            for task in COUNTS:
                drained = await task.adelay()
                await sandbox.adrain()
                assert drained.result == 1


class InTestCase(Isolation, InSandbox, TestCase):
    def test_a_captured_callback_does_not_send_again(self):
        with Sandbox(on_redis) as sandbox, self.captureOnCommitCallbacks(execute=True) as callbacks:
            count_rows.delay_on_commit()
        assert (len(callbacks), len(sandbox.sent)) == (1, 1)

    async def test_coroutine(self):
        await in_a_coroutine()
        assert await sync_to_async(stored)() == 2


class InTransactionTestCase(Isolation, InSandbox, TransactionTestCase):
    pass


@tag("serialized")
class WithSerializedRollback(Isolation, TransactionTestCase):
    serialized_rollback = True


class WithWorker(TransactionTestCase):
    def test_tasks_leave_no_connection_open_and_the_connection_of_a_transaction_usable(self):
        with start_worker(app, perform_ping_check=False):
            was_connected = [is_connected.delay().get(WAIT_S) for _ in range(2)]
        assert was_connected == [False, connection.vendor == "sqlite"]  # Django never closes a database in memory
        with transaction.atomic(), Sandbox(app):
            assert is_connected.delay().get(WAIT_S)
            assert query("SELECT 1") == [1]


class WithoutDatabase(SimpleTestCase):
    def test_delay_on_commit_needs_no_database_outside_a_transaction(self):
        with Sandbox(on_redis) as sandbox:
            count_rows.delay_on_commit()
            asyncio.run(count_on_commit())
            assert len(sandbox.sent) == 2

    def test_sending_is_refused(self):
        for send in (note.delay, async_to_sync(note.adelay)):
            with pytest.raises(BrokerUnavailable, match="not allowed"):
                send("a")


def check_transactions():
    """Check the promises about transactions. This runs outside Django's test environment, which joins more."""
    for name, (count, send) in SENDS.items():
        if name == "coroutine":  # only in a test does a blocking call on an event loop join the transaction
            continue
        before = stored()
        with rolled_back():
            send()
        with app.batch(), rolled_back():
            send()
        with transaction.atomic(), app.batch(), rolled_back():
            send()
        assert stored() == before, name
        with app.batch(), transaction.atomic():
            send()
            assert stored() == before + count, name  # so it is committed with the data
        assert stored() == before + count, name
    for check in (check_batch, check_debounce, check_task_results, check_databases, check_concurrent_unique_calls):
        query("DELETE FROM celeriac_message")
        check()


def check_debounce():
    last = app.tasks["last"]
    last.delay()
    with rolled_back():
        last.delay()
        last.delay_on_commit()
    assert stored() == 1
    with transaction.atomic():
        last.delay()
        last.delay_on_commit()
    assert stored() == 3


def check_batch():
    with transaction.atomic(), suppress(KeyError), app.batch():
        note.delay("dropped")
        raise KeyError
    with app.batch(), transaction.atomic(), suppress(KeyError), app.batch():
        note.delay("dropped")
        raise KeyError
    assert stored() == 0
    with transaction.atomic(), app.batch():
        note.delay("kept")
        assert stored() == 0
    assert stored() == 1
    call_command("flush", interactive=False)  # outside tests, it keeps the tasks
    assert stored() == 1


def check_task_results():
    with rolled_back():
        dropped = own_id.enqueue()
        assert own_id.get_result(dropped.id).status == "READY"
    with pytest.raises(TaskResultDoesNotExist):
        own_id.get_result(dropped.id)
    with transaction.atomic():
        kept = own_id.enqueue()
    assert own_id.get_result(kept.id).status == "READY"


def check_databases():
    with rolled_back("other"):
        note.delay("not part of it")
    assert stored() == 1
    elsewhere = Celeriac(broker="django://other", set_as_current=False)
    other_state = Celeriac(broker="django://", set_as_current=False)
    other_state.conf.state_backend = "django://other"
    for each in (elsewhere, other_state):
        task = each.task(name="once", unique_for=600)(lambda _text: None)
        depth = lambda each=each: len(each._celeriac.producer.broker().admin.peek("celery", 9))  # noqa: E731
        before = depth()
        with rolled_back():
            task.delay_on_commit(id(each))
        assert depth() == before
        with transaction.atomic():
            task.delay_on_commit(id(each))
        assert depth() == before + 1


def check_concurrent_unique_calls():
    if connection.vendor != "postgresql":
        return

    def send(text):
        with transaction.atomic():
            return once.delay(text).id

    with ThreadPoolExecutor(1) as thread, transaction.atomic():  # neither transaction waits for the other
        assert once.delay("a").id != thread.submit(send, "a").result(WAIT_S)
    assert stored() == 2
