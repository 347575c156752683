"""Consuming while PostgreSQL 15 keeps deleted rows for an old snapshot; see "Routine Vacuuming" in its manual."""

import math
import time
from contextlib import closing
from types import SimpleNamespace

import psycopg
import pytest
import sqlalchemy as sa

from celeriac._core.model.message import Ack, Bury, ClaimRequest, Message, Record, Requeue, Settlement
from celeriac.adapters.sql import bounds
from celeriac.adapters.sql.broker import SqlBroker
from support.databases import clean_url, variants
from support.servers.sql import sql

pytestmark = pytest.mark.slow

ROWS = 1000


def message(name, queue="q", **fields):
    return Message(name, "add", queue, b"{}", b"x" * 300, **fields)


def names(deliveries):
    return [each.message.id for each in deliveries]


@pytest.fixture(params=variants("pgbouncer", "psycopg2"))
def site(request, tmp_path, monkeypatch):
    """A consumer that surveys the table at every call and only once in full, another broker, and an old snapshot."""
    for name, value in {"CHECK_EACH_S": 0, "_MARGIN_S": 0, "FULL_SURVEY_EACH_S": 3600}.items():
        monkeypatch.setattr(bounds, name, value)
    url = clean_url(request, "postgres" if request.param == "pgbouncer" else request.param, tmp_path)
    direct = url.replace("+psycopg2", "")
    if request.param == "pgbouncer":
        url = f"{request.getfixturevalue('pgbouncer_server').root.rpartition('/')[0]}/{url.rpartition('/')[2]}"
    with (
        closing(SqlBroker(url, {"lease_s": 600})) as consumer,
        closing(SqlBroker(url, {"lease_s": 0.001})) as other,
        psycopg.connect(direct) as report,
    ):
        consumer.open()
        other.open()
        report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM pg_class")
        yield SimpleNamespace(url=direct, consumer=consumer, other=other, report=report)


def churn(site, rounds):
    """Leave deleted rows in every state, each of them due in the past."""
    for _ in range(rounds):
        site.other.publish([message(str(n)) for n in range(ROWS)])
        taken = site.consumer.take(["q"], ROWS, 0)
        assert len(taken) == ROWS
        keys = [each.receipt.key for each in taken]
        for state in (1, 2):
            change = (
                "UPDATE celeriac_message SET state = :state, due_at = extract(epoch FROM now()) WHERE id = ANY(:keys)"
            )
            sql(site.url, change, state=state, keys=keys)
        site.consumer.settle([Settlement(each.receipt, Ack()) for each in taken])
    for _ in range(3):
        assert not site.consumer.take(["q", "second"], 1, 0)


def costly_statements(site):
    """Run each recurring statement, and return those that read 100 or more pages of the message table and its indexes."""
    broker, pages = site.consumer, []
    count = """
        SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname LIKE 'celeriac_message%'
    """

    def measure(conn, _cursor, statement, parameters, *_):
        if "celeriac_message" in statement:
            with closing(conn.connection.cursor()) as cursor:
                is_idle = conn.connection.info.get("in_write") is None
                cursor.execute("BEGIN" if is_idle else "SAVEPOINT probe")
                cursor.execute(count)
                (before,) = cursor.fetchone()
                cursor.execute(statement, parameters)
                cursor.execute(count)
                pages.append((cursor.fetchone()[0] - before, statement))
                cursor.execute("ROLLBACK" if is_idle else "ROLLBACK TO probe")
        elif statement.startswith(("BEGIN", "COMMIT")):
            conn.connection.info["in_write"] = statement.startswith("BEGIN") or None

    sa.event.listen(broker.database.check_open(), "before_cursor_execute", measure)
    broker.publish([message("one"), message("two", eta_at=time.time() + 0.01)])
    (one,) = broker.take(["q", "second"], 1, 0)
    assert broker.extend([one.receipt], 600) == []
    broker.sweep()
    broker.settle([Settlement(one.receipt, Ack(), (Record("one", "SUCCESS", b"1"),))], ClaimRequest(("second",), 1))
    (two,) = broker.take(["q"], 1, 60)
    broker.settle([Settlement(two.receipt, Ack())], ClaimRequest(("q",), 1))
    sa.event.remove(broker.database.check_open(), "before_cursor_execute", measure)
    return {statement: int(count) for count, statement in pages if count >= 100}


def test_no_recurring_statement_reads_the_deleted_rows(site):
    churn(site, 15)
    # Reading their entries in one index would take over 100 pages, and the rows themselves about 800.
    assert costly_statements(site) == {}
    sql(site.url, "VACUUM ANALYZE celeriac.celeriac_message")  # the planner now takes the table for empty
    churn(site, 1)
    assert costly_statements(site) == {}
    site.other.publish([message("backlog", "elsewhere")] * 20)
    sql(site.url, "VACUUM ANALYZE celeriac.celeriac_message")
    churn(site, 1)
    site.other.publish([message("backlog", "elsewhere")] * 500)
    assert costly_statements(site) == {}


def test_messages_that_appear_behind_the_deleted_rows_are_delivered_in_order(site):
    consumer, other = site.consumer, site.other
    churn(site, 1)
    for name in ("requeued", "retried", "revived", "lost"):
        other.publish([message(name)])
        skip_ids = "SELECT setval('celeriac_message_id_seq', nextval('celeriac_message_id_seq') + :rows)"
        sql(site.url, skip_ids, rows=ROWS)  # far apart, so that finding one does not find the next
    requeued, retried, revived, _ = other.take(["q"], 4, 0)
    other.extend([], 600)
    other.settle([Settlement(revived.receipt, Bury("why"))])
    churn(site, 1)
    with psycopg.connect(site.url, prepare_threshold=None) as late, psycopg.connect(site.url) as prepared:
        consumer.transactions.publish_in(late, [message("late"), message("late delay", eta_at=time.time() + 0.5)])
        prepared.tpc_begin("order")
        consumer.transactions.publish_in(prepared, [message("prepared")])
        churn(site, 1)
        prepared.tpc_prepare()
        sql(site.url, "SELECT pg_sleep(0.5)")
        churn(site, 1)
        assert consumer.sweep() == 0
        prepared.tpc_commit()
    other.settle([Settlement(requeued.receipt, Requeue()), Settlement(retried.receipt, Requeue(after_s=1e-6))])
    other.admin.revive(["revived"])
    other.extend([], 1e-6)
    assert consumer.sweep() == 1
    other.publish([message("new"), message("urgent", priority=9)])
    consumer.admin.pause("q", True)
    assert not consumer.take(["q"], 20, 0.6)  # long enough for the next lookup of delayed messages
    assert not consumer.take(["q", "second"], 20, 0)
    consumer.admin.pause("q", False)
    expected = ["urgent", "requeued", "retried", "revived", "lost", "late", "late delay", "prepared", "new"]
    assert names([*consumer.take(["q"], 3, 0), *consumer.take(["q", "second"], 20, 0)]) == expected


def test_a_delayed_message_from_a_sender_whose_clock_is_behind_is_delivered(site, monkeypatch):
    churn(site, 1)
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: 1000.0)
        site.other.publish([message("delayed", eta_at=1001.0)])
    assert names(site.consumer.take(["q"], 1, 60)) == ["delayed"]


@pytest.mark.parametrize("event", ["full survey", "end of the snapshot"])
def test_a_manually_changed_row_is_found_after_a_full_survey_or_the_end_of_the_snapshot(site, monkeypatch, event):
    site.other.publish([message("moved", "elsewhere")])
    churn(site, 1)
    sql(site.url, "UPDATE celeriac_message SET queue = 'q'")
    assert not site.consumer.take(["q"], 1, 0), "the consumer has no bounds"
    if event == "full survey":
        monkeypatch.setattr(bounds, "FULL_SURVEY_EACH_S", 0)
    else:
        site.report.rollback()
    assert names(site.consumer.take(["q"], 1, 60)) == ["moved"]


def test_a_consumer_that_claims_little_notices_a_snapshot_by_its_age(site, monkeypatch):
    monkeypatch.setattr(bounds, "_OLD_AFTER_CLAIMS", math.inf)
    monkeypatch.setattr(bounds, "_OLD_AFTER_S", 0)
    churn(site, 3)
    assert costly_statements(site) == {}


def test_a_role_without_access_to_the_statistics_still_claims(postgres_server, monkeypatch, caplog):
    monkeypatch.setattr(bounds, "CHECK_EACH_S", 0)
    url = postgres_server.new_database()
    sql(url, "CREATE USER blind; GRANT CREATE ON SCHEMA public TO blind; REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
    sql(url, "CREATE SCHEMA celeriac AUTHORIZATION blind")
    with closing(SqlBroker(url.replace("test@", "blind@"), {})) as broker:
        broker.open()
        broker.publish([message("a")])
        assert names(broker.take(["q"], 1, 0)) == ["a"]
    assert "cannot look for old snapshots" in caplog.text
