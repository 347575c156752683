"""Round trips to PostgreSQL, notifications after the commit, and the failure of a statement in a pipeline."""

import subprocess
import sys
from contextlib import ExitStack

import psycopg
import pytest
from msgspec.structs import replace

from celeriac import Celeriac
from celeriac._core.model.ids import random_id
from celeriac._core.model.message import Ack, ClaimRequest, Record, Settlement
from celeriac._core.model.workflows.chords import ChordHeader, HeaderResult
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.results import result_channel
from celeriac.adapters.sql.statements import LISTENER_LOCK
from integration.adapters.sql.test_faults import message
from support.servers.sql import Pgpool, sql
from support.sql_probe import SqlProbe
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow

NEXT = ClaimRequest(("q",), 4)


def finished(delivery, *follow_ups):
    record = Record(delivery.message.id, "SUCCESS", b"1", reply_to=random_id())
    return Settlement(delivery.receipt, Ack(), (record,), follow_ups)


def test_the_round_trips_of_the_usual_operations(postgres_server, opened):
    url = postgres_server.new_schema()
    broker, backend = opened(url), opened(url, SqlBackend)
    probe = SqlProbe(broker)  # both share their connections

    def within(trips, call, *args):
        probe.requests.clear()
        result = call(*args)
        assert len(probe.requests) == trips, probe.requests
        return result

    within(1, broker.publish, [message("first")])
    assert [each.split("(")[0] for each in probe.requests[0][-2:]] == ["COMMIT", "SELECT pg_notify"]
    (first,) = within(1, broker.take, ["q"], 4, 0)
    (second,) = within(1, broker.settle, [finished(first, message("second"))], NEXT).deliveries
    assert second.message.id == "second"
    within(1, broker.settle, [finished(second)], NEXT)

    broker.publish([replace(message(name), lane="one", ordered=True) for name in "abc"])
    (ordered,) = broker.take(["q"], 4, 0)
    for name in "bc":
        (ordered,) = within(2, broker.settle, [finished(ordered)], NEXT).deliveries
        assert ordered.message.id == name

    parts = [HeaderResult("g", f"t{index}", index, b"%d" % index) for index in range(4)]
    backend.chords.register_chords([ChordHeader("g", len(parts))])
    assert within(1, backend.chords.add_result, parts[0]) is None
    assert within(1, backend.chords.add_results, parts[:3]) == []
    assert within(2, backend.chords.add_result, parts[3]).entries == (b"0", b"1", b"2", b"3")


def test_a_unique_or_debounced_send_takes_few_round_trips(postgres_server):
    url = postgres_server.new_database()
    with Celeriac(broker=url, set_as_current=False) as app:
        unique = app.task(name="unique", unique_for=600)(lambda key: key)
        debounced = app.task(name="debounced", debounce=600)(lambda key: key)
        unique.delay("creates the tables")
        probe = SqlProbe(app._celeriac.producer.broker())
        ids = []
        # The second debounced call also marks the one that it supersedes.
        for task, requests in [(unique, 4), (unique, 4), (debounced, 3), (debounced, 4)]:
            probe.requests.clear()
            ids.append(task.delay(1).id)
            assert len(probe.requests) == requests, probe.requests
        assert ids[0] == ids[1]


def test_a_result_notifies_only_a_channel_whose_listener_has_its_lock(postgres_server, opened):
    url = postgres_server.new_database()
    backend, address = opened(url, SqlBackend), random_id()
    with psycopg.connect(url, autocommit=True) as listener:
        listener.execute(f'LISTEN "{result_channel(address)}"')
        backend.write([Record("unheard", "SUCCESS", b"1", reply_to=address)])
        listener.execute(LISTENER_LOCK, [result_channel(address)])
        backend.write([Record("heard", "SUCCESS", b"1", reply_to=address)])
        assert [each.payload for each in listener.notifies(timeout=WAIT_S, stop_after=1)] == ["heard"]


@pytest.mark.parametrize("body_bytes", [10, 300_000])
@pytest.mark.parametrize(
    "way", ["direct", *(pytest.param(each, marks=pytest.mark.proof) for each in ("pgbouncer", "pgpool"))]
)
def test_a_stale_receipt_drops_only_its_own_settlement(request, postgres_server, opened, way, body_bytes):
    """The statements that follow the acknowledgement have been sent before it fails."""
    with ExitStack() as stack:
        server = request.getfixturevalue("pgbouncer_server") if way == "pgbouncer" else postgres_server
        url = (stack.enter_context(Pgpool(server)) if way == "pgpool" else server).new_database()
        broker = opened(url)
        broker.publish([message("held"), message("lost")])
        held, lost = broker.take(["q"], 2, 0)
        sql(url, "UPDATE celeriac_message SET owner = 'other' WHERE task_id = 'lost'")
        after_held, after_lost = (replace(message(name), body=bytes(body_bytes)) for name in ("kept", "dropped"))
        settled = broker.settle([finished(held, after_held), finished(lost, after_lost)], NEXT)
        assert settled.stale == (lost.receipt,)
        assert [each.message for each in settled.deliveries] == [after_held]
        assert sql(url, "SELECT task_id FROM celery_taskmeta") == [("held",)]
        assert not broker.settle([finished(*settled.deliveries, after_held)]).stale
        assert sql(url, "SELECT task_id FROM celeriac_message ORDER BY id") == [("lost",), ("kept",)]
        broker.close()


@pytest.mark.never_rerun
def test_a_send_is_stored_once_after_the_session_has_lost_its_prepared_statements(postgres_server, opened):
    broker = opened(postgres_server.new_schema())
    broker.publish([message("a")])
    broker.database.read(lambda conn: conn.exec_driver_sql("DEALLOCATE ALL"))
    broker.publish([message("b")])
    assert [each.message.id for each in broker.take(["q"], 9, 0)] == ["a", "b"]


def test_a_database_in_sql_ascii_stores_any_text(postgres_server, opened):
    """It is what ``initdb`` creates in the C locale."""
    server, _, name = postgres_server.new_database().rpartition("/")
    with psycopg.connect(f"{server}/{name}", autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}_ascii ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
    broker = opened(f"{server}/{name}_ascii")
    broker.publish([message("é€")])
    (delivery,) = broker.take(["q"], 1, 0)
    assert not broker.settle([finished(delivery)]).stale
    assert sql(f"{server}/{name}_ascii?client_encoding=utf8", "SELECT task_id FROM celery_taskmeta") == [("é€",)]


@pytest.mark.parametrize("way", ["direct", pytest.param("pgbouncer", marks=pytest.mark.proof)])
def test_a_list_keeps_its_values_wherever_its_nulls_are(request, postgres_server, opened, way):
    server = request.getfixturevalue("pgbouncer_server") if way == "pgbouncer" else postgres_server
    url = server.new_database()
    broker = opened(url)
    odd_names = ["NULL", 'a "b", {c}\\', " é€ "]
    for lot, lanes in enumerate([["", "", ""], ["", "NULL", "b"], ["a", "", ""], ["a", "b", "c"]]):
        pairs = zip(odd_names, lanes, strict=True)
        sent = [replace(message(f"{name}{lot}"), lane=lane, body=bytes(range(256))) for name, lane in pairs]
        broker.publish(sent)
        taken = broker.take(["q"], 9, 0)
        assert {each.message.id: each.message for each in taken} == {each.id: each for each in sent}
        assert not broker.settle([finished(each) for each in taken]).stale
    assert sql(url, "SELECT count(*) FROM celery_taskmeta WHERE traceback IS NULL") == [(12,)]


def test_greenlets_take_turns_at_the_connections(postgres_server):
    """A greenlet that returns a connection asks for the next one before any other can run."""
    pytest.importorskip("gevent", reason="needs gevent")
    program = """
from gevent import joinall, monkey, spawn
monkey.patch_all()
import sys
from celeriac import Celeriac
app = Celeriac(broker=sys.argv[1], broker_transport_options={"pool_size": 1, "max_overflow": 0})
app.send_task("add")
order = []
joinall([spawn(lambda name: [order.append(app.send_task("add") and name) for _ in range(20)], name) for name in "abc"])
assert len(order) == 60 and set(order[:15]) == set("abc"), order
"""
    subprocess.run([sys.executable, "-c", program, postgres_server.new_schema()], check=True, timeout=WAIT_S)


@pytest.mark.parametrize("statement", ["ALTER TABLE celeriac.celeriac_message SET (fillfactor = 90)", "ROLLBACK"])
def test_psycopg_does_not_deallocate_the_prepared_statements(postgres_server, opened, statement):
    """It deallocates all of them after these statements, but only if it has prepared one itself."""
    broker = opened(postgres_server.new_database())

    def change(conn):
        conn.connection.driver_connection.execute("SELECT 1", prepare=True)
        conn.exec_driver_sql(statement)

    broker.publish([message("a")])
    broker.database.read(change)
    broker.publish([message("b")])
    assert broker.database.pool.generation == 0  # a failure would have replaced the connections
