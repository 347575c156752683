"""Lost connections, deadlocks, missing rights and drivers, schema versions and cleanup."""

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa

from celeriac._core.model.message import Ack, Bury, ClaimRequest, Message, Record, Settlement
from celeriac._core.model.workflows.chords import ChordHeader, HeaderResult
from celeriac.adapters.sql import schema
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.exceptions import BrokerMisconfigured, BrokerRejected, BrokerUnavailable
from celeriac_conformance.chaos.audit.sql import SqlAuditLog
from support.databases import clean_url, variants
from support.servers.ports import free_port
from support.servers.sql import sql
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


def message(name="a"):
    return Message(name, "add", "q", b"{}", b"[]")


@pytest.fixture(params=variants("mariadb", "mysql"))
def url(request, tmp_path):
    return clean_url(request, request.param, tmp_path)


def end_connections(url):
    name = url.rpartition("/")[2]
    if url.startswith("postgresql"):
        others = f"FROM pg_stat_activity WHERE datname = '{name}' AND pid <> pg_backend_pid()"
        sql(url, f"SELECT pg_terminate_backend(pid, 10000) {others}")
        return
    for (number,) in sql(
        url, "SELECT id FROM information_schema.processlist WHERE db = :db AND id <> connection_id()", db=name
    ):
        sql(url, f"KILL {number}")


@pytest.mark.never_rerun
def test_a_lost_connection_is_replaced_and_claims_stay_held(url, opened):
    broker = opened(url)
    broker.publish([message()])
    (delivery,) = broker.take(["q"], 1, 0)
    end_connections(url)
    assert not broker.settle([Settlement(delivery.receipt, Ack(), (), (message("next"),))]).stale
    assert [each.message.id for each in broker.admin.peek("q", 9)] == ["next"]


@pytest.mark.never_rerun
@pytest.mark.proof
def test_a_single_result_is_committed_after_a_lost_connection_and_not_with_a_stale_receipt(url, opened):
    broker, backend = opened(url), opened(url, SqlBackend)
    broker.publish([message("a"), message("b")])
    (delivery,) = broker.take(["q"], 1, 0)
    end_connections(url)
    assert not broker.settle([Settlement(delivery.receipt, Ack(), (Record("a", "FAILURE", b"1"),))]).stale
    again = broker.settle(
        [Settlement(delivery.receipt, Ack(), (Record("a", "SUCCESS", b"2"),))], ClaimRequest(("q",), 9)
    )
    assert (again.stale, [each.message.id for each in again.deliveries]) == ((delivery.receipt,), ["b"])
    assert backend.read(["a"])[0].state == "FAILURE"


@pytest.mark.never_rerun
@pytest.mark.proof
def test_prepared_statements_survive_a_change_of_a_columns_type(postgres_server, opened):
    url = postgres_server.new_database()
    backend = opened(url, SqlBackend)
    backend.write([Record("a", "SUCCESS", b"1")])
    for _ in range(20):
        backend.read(["a"])
    assert backend.database.read(lambda conn: conn.scalar(sa.text("SELECT count(*) FROM pg_prepared_statements")))
    sql(url, "ALTER TABLE celery_taskmeta ALTER COLUMN name TYPE text")
    assert backend.read(["a"])[0].state == "SUCCESS"


@pytest.mark.proof
def test_the_audit_log_shows_a_second_result_that_was_not_stored(url, opened):
    opened(url)
    backend, log = opened(url, SqlBackend), SqlAuditLog(url, "mark-")
    log.open()
    for name in ("mark-1", "mark-1", "other"):
        backend.write([Record(name, "SUCCESS", b"1")])
    assert [each.id for each in log.records()] == ["mark-1", "mark-1"]
    log.close()


def test_erasing_an_audit_removes_its_dead_letters_from_the_counts(url, opened):
    broker = opened(url)
    with closing(SqlAuditLog(url, "mark-")) as log:
        log.open()
        broker.publish([message("other"), message("mark-1")])
        broker.settle([Settlement(each.receipt, Bury("why")) for each in broker.take(["q"], 2, 0)])
        log.erase("q")
    assert [(group.example_id, group.count) for group in broker.failures.groups()] == [("other", 1)]


@pytest.mark.never_rerun
def test_a_claim_whose_reply_was_lost_is_requeued(url, opened):
    broker = opened(url)
    broker.publish([message("known"), message("lost")])
    (known,) = broker.take(["q"], 1, 0)
    sql(url, "UPDATE celeriac_message SET state = 2, attempt = 1, due_at = 0, owner = :me", me=broker._owner)
    assert broker.extend([known.receipt], 600) == []
    assert [each.message.id for each in broker.take(["q"], 9, 0)] == ["lost"]


@pytest.mark.never_rerun
def test_the_loser_of_a_deadlock_is_repeated(url, opened):
    backend = opened(url, SqlBackend)
    backend.kv.set("a", b"", None)
    backend.kv.set("b", b"", None)
    both_locked, runs = threading.Barrier(2, timeout=WAIT_S), []

    def lock(conn, first, second):
        if conn.dialect.name == "postgresql":
            conn.exec_driver_sql("SET LOCAL deadlock_timeout = '50ms'")
        runs.append(first)
        conn.execute(schema.kv.update().where(schema.kv.c.name == first).values(data=first))
        if runs.count(first) == 1:
            both_locked.wait()
        conn.execute(schema.kv.update().where(schema.kv.c.name == second).values(data=first))

    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda keys: backend.database.write(lock, *keys), [(b"a", b"b"), (b"b", b"a")]))
    assert len(runs) > 2
    assert len(set(backend.kv.get_many(["a", "b"]))) == 1


def test_processes_that_start_together_all_find_the_tables(url, opened):
    with ThreadPoolExecutor() as pool:
        for broker in pool.map(opened, [url] * 4):
            broker.publish([message()])


@pytest.mark.never_rerun
def test_missing_rights_are_named_and_data_rights_suffice_once_the_tables_exist(postgres_server, opened):
    url = postgres_server.new_database()
    sql(url, "CREATE USER limited")
    limited = url.replace("test@", "limited@")
    with pytest.raises(BrokerMisconfigured, match=r"permission denied.*CREATE"):
        opened(limited)
    opened(url)
    with pytest.raises(BrokerMisconfigured, match=r"permission denied.*grant SELECT"):
        opened(limited)
    sql(url, "GRANT USAGE ON SCHEMA celeriac TO limited")
    sql(url, "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public, celeriac TO limited")
    sql(url, "GRANT USAGE ON ALL SEQUENCES IN SCHEMA public, celeriac TO limited")
    opened(limited).settle([Settlement(None, Ack(), (Record("a", "SUCCESS", b"1"),), (message(),))])


def test_errors_of_the_url_name_the_fix_and_hide_the_password(postgres_server, opened, monkeypatch):
    address = postgres_server.root.partition("@")[2]
    monkeypatch.setitem(sys.modules, "pymysql", None)
    for url, kind, fix in (
        (f"postgresql://guarded:hunter2@{address}", BrokerMisconfigured, "user name and password"),
        (f"postgresql://test:hunter2@{address}_not", BrokerMisconfigured, "create the database"),
        (f"postgresql://test:hunter2@127.0.0.1:{free_port()}/a", BrokerUnavailable, "server is running"),
        ("mysql+pymysql://test:hunter2@localhost/a", BrokerMisconfigured, r"pip install .*\[mysql\]"),
        ("sqla+oracle://test:hunter2@localhost/a", BrokerMisconfigured, "results only"),
    ):
        with pytest.raises(kind, match=fix) as raised:
            opened(url)
        assert "hunter2" not in str(raised.value)


def test_a_name_that_does_not_fit_is_rejected(postgres_server, opened):
    with pytest.raises(BrokerRejected, match=r"id has .* 255 characters"):
        opened(postgres_server.new_schema()).publish([message("x" * 256)])


def test_expired_rows_are_deleted_from_every_table(url, opened):
    broker, backend = opened(url), opened(url, SqlBackend)
    broker.publish([message()])
    broker.settle([Settlement(broker.take(["q"], 1, 0)[0].receipt, Bury("why"))])
    broker.extend([], 1)
    broker.admin.cancel(["other"])
    broker.bus.subscribe(["topic"])
    broker.bus.publish_topic("topic", b"")
    backend.kv.set("key", b"", 60)
    backend.chords.register_chords([ChordHeader("group", 2, expires_s=60)])
    backend.chords.add_result(HeaderResult("group", "task", 0, b""))
    tables = [table for table in schema.METADATA.tables.values() if "expires_at" in table.c]
    for table in tables:
        sql(url, f"UPDATE {table.name} SET expires_at = 1")
    sql(url, "UPDATE celeriac_message SET due_at = 1")
    opened(url).sweep()
    opened(url, SqlBackend).kv.compare_and_set("absent", b"", None, None)
    names = [table.name for table in (*tables, schema.message, schema.chord_part)]
    assert {name for name in names if sql(url, f"SELECT * FROM {name}")} == set()


def test_a_forked_child_leaves_the_parents_connection_alone(url, opened):
    broker = opened(url)
    broker.publish([message("before")])
    if not (pid := os.fork()):
        try:
            broker.publish([message("child")])
            broker.close()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    broker.publish([message("after")])
    assert [each.message.id for each in broker.admin.peek("q", 9)] == ["before", "child", "after"]


@pytest.mark.never_rerun
def test_a_waiting_consumer_is_notified_also_after_its_connection_was_lost(postgres_server, opened):
    url = postgres_server.new_database()
    broker = opened(url, polling_interval=3600)
    subscription = broker.bus.subscribe(["topic"])
    listening = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'LISTEN%' AND datname = current_database()"
    eventually(lambda: sql(url, listening))
    end_connections(url)
    eventually(lambda: sql(url, listening))
    subscription.receive(0)
    with ThreadPoolExecutor() as pool:
        received = pool.submit(subscription.receive, 3600)
        try:
            opened(url).bus.publish_topic("topic", b"1")
            assert received.result(WAIT_S) == [("topic", b"1")]
        finally:
            subscription.close()
