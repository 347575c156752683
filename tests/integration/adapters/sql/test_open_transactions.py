"""No operation waits for a sender's open transaction, whichever plan the size of the tables suggests to the server."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from celeriac import group
from celeriac._core.model.message import Ack, Bury, Message, Requeue, Settlement
from celeriac._core.model.ports.backlog import Change
from celeriac._core.model.stores.failures import FailureLimits
from celeriac.adapters.sql import atomic, kv
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.broker import SqlBroker
from support.databases import clean_url, keep_send_open, variants, working
from support.servers.sql import sql
from support.untidy.open_send import UNCOMMITTED_ID
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

SIZES = [30, *(pytest.param(size, marks=pytest.mark.proof) for size in (1, 3, 1001))]


@pytest.fixture(scope="module", params=variants("mysql", "postgres", first="mariadb"))
def url(request, tmp_path_factory):
    return clean_url(request, request.param, tmp_path_factory.getbasetemp())


@pytest.fixture
def broker(url):
    with closing(SqlBroker(url, {"lease_s": 600, "dead_expires_s": 1e-6})) as broker:
        broker.open()
        broker.transfer().clear("broker")
        yield broker


def settle(broker, ids, verdict):
    deliveries = []
    eventually(lambda: deliveries.extend(broker.take(["q"], len(ids), 0)) or len(deliveries) == len(ids))
    assert not broker.settle([Settlement(delivery.receipt, verdict) for delivery in deliveries]).stale


def delete_waiting(broker, ids):
    broker.backlog.change("q", None, None, len(ids), Change(lambda _: "delete"))


def move_waiting(broker, ids):
    move = Change(lambda old: Message(old.message.id, "add", "other", b"{}", b"[]"))
    broker.backlog.change("q", None, None, len(ids), move)


def trim(broker, _ids):
    eventually(lambda: broker.failures.trim(FailureLimits(expires_s=1e-6)) == (0, 0))


# The verdict that the messages get first, the operation, and whether they are ready afterwards or have left the queue.
OPERATIONS = {
    "acknowledge": (None, lambda broker, ids: settle(broker, ids, Ack()), False),
    "requeue": (None, lambda broker, ids: settle(broker, ids, Requeue()), True),
    "promote": (Requeue(after_s=0.001), lambda broker, ids: settle(broker, ids, Ack()), False),
    "purge": (None, lambda broker, _: broker.admin.purge("q"), False),
    "clear": (None, lambda broker, _: broker.transfer().clear("broker"), False),
    "delete": (None, delete_waiting, False),
    "move": (None, move_waiting, False),
    "revive": (Bury("dead"), lambda broker, ids: broker.admin.revive([*ids, UNCOMMITTED_ID]), True),
    "drop": (Bury("dead"), lambda broker, ids: broker.admin.drop([*ids, UNCOMMITTED_ID]), False),
    "expire": (Bury("dead"), lambda broker, _: (broker.sweep(), broker.sweep()), False),
    "trim": (Bury("failed", failed=True), trim, False),
    "unpark": (Bury("unknown", parked=True), lambda broker, _: broker.admin.revive(parked_tasks=["add"]), True),
    "cancel": (Bury("unknown", parked=True), lambda broker, ids: broker.admin.cancel([*ids, UNCOMMITTED_ID]), True),
}


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("lanes", variants("fair", "ordered", first="plain"))
@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_on_messages_neither_waits_for_a_send_nor_affects_it(request, url, broker, name, lanes, size):
    verdict, operation, are_ready = OPERATIONS[name]
    ids = [f"task{number}" for number in range(size)]
    messages = [Message(task_id, "add", "q", b"{}", b"[]") for task_id in ids]
    if lanes != "plain":
        messages = [replace(message, lane=message.id, ordered=lanes == "ordered") for message in messages]
    broker.publish(messages)
    if verdict is not None:
        settle(broker, ids, verdict)
    connection = keep_send_open(request, url, "q")
    operation(broker, ids)
    is_ready = sql(url, "SELECT state <= 0 FROM celeriac_message WHERE queue = 'q'")
    assert is_ready == ([(True,)] * size if are_ready else [])
    connection.commit()
    assert sql(url, "SELECT queue FROM celeriac_message WHERE task_id = :id", id=UNCOMMITTED_ID) == [("q",)] * 4


def test_records_expire_beside_an_uncommitted_message_with_their_task_id(request, url, broker):
    broker.admin.cancel([UNCOMMITTED_ID], keep_s=-1)
    sql(url, "INSERT INTO celeriac_completion VALUES ('call', :id, 'json', '', 0)", id=UNCOMMITTED_ID)
    keep_send_open(request, url)
    assert broker.database.write(atomic.delete_expired) == 1
    broker.sweep()
    assert sql(url, "SELECT * FROM celeriac_cancellation") == []


@pytest.mark.usefixtures("broker")
@pytest.mark.parametrize("size", SIZES)
def test_keys_are_deleted_beside_one_that_django_writes_with_a_send(url, opened, size):
    backend = opened(url, SqlBackend)
    db = backend.database
    keys = [f"clé-\N{LEAFY GREEN}-{number}" for number in range(size)]
    with db.check_open().connect() as connection:
        connection.exec_driver_sql("BEGIN")
        kv.set_value(connection, UNCOMMITTED_ID, b"1", None)
        for delete in (lambda: backend.kv.delete_many(keys), lambda: [db.write(kv.delete_expired) for _ in range(2)]):
            db.write(lambda conn: [kv.set_value(conn, key, b"1", -1) for key in keys])
            delete()
            assert sql(url, "SELECT name FROM celeriac_kv") == []
        connection.exec_driver_sql("ROLLBACK")


@pytest.mark.usefixtures("broker")
def test_a_worker_finishes_bursts_beside_an_open_send(request, url, make_app, tmp_path):
    app = make_app(url)
    keep_send_open(request, url)
    with working(tmp_path, url):
        for size in (10, 100, 100):
            burst = group(app.signature("add", (number, 0)) for number in range(size))
            assert burst.delay().get(WAIT_S) == list(range(size))
