"""Consuming while PostgreSQL 15 keeps deleted rows for an old snapshot; see "Routine Vacuuming" in its manual."""

import math
import random
import time
from contextlib import closing
from types import SimpleNamespace

import psycopg
import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from celeriac._core.limits.lanes import SUBLANE_HEADER, lane_weights
from celeriac._core.model.message import Ack, Bury, ClaimRequest, Message, Record, Requeue, Settlement
from celeriac.adapters.sql import bounds
from celeriac.adapters.sql.broker import SqlBroker
from support.databases import clean_url, variants
from support.servers.sql import sql
from support.waiting import WAIT_S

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


def churn_lanes(site, rounds):
    """Leave the deleted rows of fair and ordered messages, most of them with a lane of their own."""
    for number in range(rounds):
        site.other.publish([message(str(n), lane=f"{number}-{n}", ordered=n % 2 == 0) for n in range(ROWS)])
        taken = site.consumer.take(["q"], ROWS, 0)
        assert len(taken) == ROWS
        site.consumer.settle([Settlement(each.receipt, Ack()) for each in taken])
    for _ in range(3):
        assert not site.consumer.take(["q"], 1, 0)


def costly_statements(site, **fields):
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
    broker.publish([message("one", **fields), message("two", eta_at=time.time() + 0.01, **fields)])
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


def test_finished_messages_in_lanes_slow_down_neither_plain_messages_nor_other_lanes(site):
    churn(site, 1)
    churn_lanes(site, 3)
    assert costly_statements(site) == {}
    for ordered in (False, True):
        costly_statements(site, lane="first", ordered=ordered)  # it reads all lanes of its kind once
        assert costly_statements(site, lane="second", ordered=ordered) == {}

    site.other.publish([message("backlog", "elsewhere")] * 500)
    sql(site.url, "VACUUM ANALYZE celeriac.celeriac_message")
    churn_lanes(site, 1)
    assert costly_statements(site) == {}


def test_messages_that_wait_in_lanes_from_before_slow_down_no_plain_message(site):
    site.consumer.lanes.skip_lanes(frozenset({"limited"}))
    site.other.publish([message("running", lane="held", ordered=True)])
    assert names(site.consumer.take(["q"], 1, 0)) == ["running"]
    site.other.publish([message("next", lane="held", ordered=True), *[message("waiting", lane="limited")] * 150])
    churn(site, 2)
    churn_lanes(site, 2)
    assert costly_statements(site) == {}


def test_weighted_and_nested_lanes_alternate_with_plain_messages_and_are_read_cheaply(site):
    churn(site, 2)
    churn_lanes(site, 2)
    site.consumer.lanes.weigh_lanes(lane_weights(dict.fromkeys("abc", 2)))
    headers = {sublane: f'{{"{SUBLANE_HEADER}":{sublane}}}'.encode() for sublane in (1, 2)}
    nested = [
        replace(message(f"{lane}{sublane}", lane=lane), headers=headers[sublane])
        for lane in "abc"
        for sublane in (1, 1, 2)
    ]
    site.other.publish([*nested, *[message("p")] * 6])

    assert " ".join(names(site.consumer.take(["q"], 12, 0))) == "p a1 p a2 p b1 p b2 p c1 p c2"
    assert costly_statements(site) == {}


def stop_surveys(site, monkeypatch):
    """Make a last survey, whose bounds then stay."""
    monkeypatch.setattr(bounds, "CHECK_EACH_S", 3600)
    assert not site.consumer.take(["q"], 1, 0)


@pytest.mark.never_rerun
@pytest.mark.parametrize("cause", ["late commit", "requeue", "delay"])
def test_no_ordered_message_overtakes_one_that_is_outside_the_bounds(site, monkeypatch, cause):
    consumer, other = site.consumer, site.other
    first = message("first", lane="a", ordered=True)
    churn(site, 1)
    with psycopg.connect(site.url) as late:
        if cause == "late commit":
            other.transactions.publish_in(late, [first])
        elif cause == "requeue":
            other.publish([first])
            (claimed,) = other.take(["q"], 1, 0)
            other.extend([], 600)
        else:
            other.publish([message("first", lane="a", ordered=True, eta_at=time.time() + 3600)])
        churn_lanes(site, 1)
        stop_surveys(site, monkeypatch)

    if cause == "requeue":
        other.settle([Settlement(claimed.receipt, Requeue())])
    elif cause == "delay":
        sql(site.url, "UPDATE celeriac_message SET due_at = 0")
        other.wakeups.delays.note_new()
        other.wakeups.delays.promote_if_due(is_notified=False)
    assert not consumer.take(["q"], 9, 0), "it is outside the bounds"

    other.publish([message("second", lane="a", ordered=True)])
    taken = consumer.take(["q"], 9, 0)
    assert names(taken) == ["first"]
    assert names(consumer.settle([Settlement(taken[0].receipt, Ack())], ClaimRequest(("q",), 9)).deliveries) == [
        "second"
    ]


@pytest.mark.never_rerun
@pytest.mark.parametrize("ordered", [False, True])
def test_a_survey_finds_each_message_that_appears_in_a_lane_behind_the_deleted_rows(site, ordered):
    consumer, other = site.consumer, site.other
    churn(site, 1)
    other.publish([message(name, lane=name, ordered=ordered) for name in ("requeued", "retried", "revived")])
    claimed = {each.message.id: each.receipt for each in other.take(["q"], 3, 0)}
    other.extend([], 600)
    other.settle([Settlement(claimed["revived"], Bury("why"))])

    with psycopg.connect(site.url) as late:
        other.transactions.publish_in(late, [message("late", lane="late", ordered=ordered)])
        churn_lanes(site, 1)
        causes = {
            "requeued": lambda: other.settle([Settlement(claimed["requeued"], Requeue())]),
            "retried": lambda: other.settle([Settlement(claimed["retried"], Requeue(after_s=1e-6))]),
            "revived": lambda: other.admin.revive(["revived"]),
            "late": late.commit,
        }
        for name, cause in causes.items():
            cause()
            assert names(consumer.take(["q"], 9, WAIT_S)) == [name]
            for _ in range(2):
                assert not consumer.take(["q"], 9, 0)


@pytest.mark.never_rerun
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.proof) for n in range(1, 6))])
def test_lanes_stay_in_order_amid_requeues_and_outdated_bounds(site, monkeypatch, seed):
    """The ids are far apart, so that a message leaves the bounds as soon as a survey sees it claimed."""
    chance = random.Random(seed)
    churn(site, 1)
    sql(site.url, f"ALTER SEQUENCE celeriac_message_id_seq INCREMENT {ROWS}")
    site.other.extend([], 600)
    waiting = {lane: [] for lane in "abcde"}
    running = []

    for step in range(2000):
        is_draining = step >= 150
        if is_draining and not any(waiting.values()):
            return
        if not is_draining and chance.random() < 0.4:
            lane = chance.choice(list(waiting))
            site.other.publish([message(str(step), lane=lane, ordered=True)])
            waiting[lane].append(str(step))

        monkeypatch.setattr(bounds, "CHECK_EACH_S", chance.choice([0, 0.05]))
        broker = site.consumer if is_draining or chance.random() < 0.8 else site.other
        for each in broker.take(["q"], chance.randint(1, 4), 0):
            assert each.message.id == waiting[each.message.lane][0]
            running.append((broker, each))

        if running and chance.random() < 0.7:
            broker, each = running.pop(chance.randrange(len(running)))
            verdict = chance.choice([Ack(), Ack(), Requeue(), Requeue(after_s=1e-6)])
            assert not broker.settle([Settlement(each.receipt, verdict)]).stale
            if verdict == Ack():
                waiting[each.message.lane].pop(0)
    pytest.fail(f"never delivered: {waiting}")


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
