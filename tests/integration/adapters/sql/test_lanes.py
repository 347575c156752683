"""Lanes on SQL databases: open transactions, simultaneous claims, and the cost of a claim."""

import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import takewhile

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from celeriac._core.model.message import Ack, Bury, ClaimRequest, Message, Requeue, Settlement
from celeriac.adapters.sql import bounds, shortlists
from celeriac.exceptions import BrokerRejected
from support.databases import new_url, variants
from support.reruns import never_rerun
from support.servers.sql import sql
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


def message(name, lane=None, ordered=True, **fields):
    """Return a message whose lane is the first letter of its id by default."""
    return Message(name, "add", "q", b"{}", b"[]", lane=name[0] if lane is None else lane, ordered=ordered, **fields)


def names(deliveries):
    return [each.message.id for each in deliveries]


def acks(deliveries):
    return [Settlement(each.receipt, Ack()) for each in deliveries]


def take(broker, limit=10):
    return broker.take(["q"], limit, 0)


@pytest.fixture(params=variants("mariadb", "mysql", "psycopg2"))
def url(request, tmp_path):
    return new_url(request, request.param, tmp_path)


@contextmanager
def transaction(url):
    url = url.replace("mysql:", "mysql+pymysql:").replace("postgresql:", "postgresql+psycopg:")
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as conn:
        yield conn


def is_waiting_for_a_lock(url):
    if url.startswith("mysql"):
        time.sleep(0.11)  # the table is a cache, which is renewed only if nobody has read it for 0.1 s
        return sql(url, "SELECT 1 FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'")
    return sql(url, "SELECT 1 FROM pg_locks WHERE NOT granted")


@contextmanager
def statements_of(broker, note):
    def before(conn, _cursor, statement, parameters, *_):
        note(conn, statement, parameters)

    sa.event.listen(broker.database.check_open(), "before_cursor_execute", before)
    try:
        yield
    finally:
        sa.event.remove(broker.database.check_open(), "before_cursor_execute", before)


def test_an_open_transaction_blocks_no_consumer_and_its_late_commit_causes_no_overlap(url, opened):
    broker = opened(url)
    with transaction(url) as conn:
        broker.transactions.publish_in(conn, [message("a0"), message("b0", ordered=False), message("p0", "", False)])
        broker.publish([message("a1"), message("a2"), message("a3"), message("b1", ordered=False)])
        first = take(broker)
        assert names(first) == ["a1", "b1"]
        (second,) = broker.settle(acks(first), ClaimRequest(("q",), 10)).deliveries
    assert sorted(names(take(opened(url)))) == ["b0", "p0"]
    broker.settle([Settlement(second.receipt, Requeue())])
    got = take(broker)
    for name in ("a2", "a0", "a3"):
        assert names(got) == [name]
        got = broker.settle(acks(got), ClaimRequest(("q",), 10)).deliveries


def test_of_two_simultaneous_claims_that_see_different_first_messages_one_gets_nothing(url, opened):
    one, other, racing = opened(url), opened(url, pool_size=4), []

    def before_the_commit(_conn, statement, _parameters):
        if statement == "COMMIT" and not racing:
            sender.commit()
            racing.append(threads.submit(take, other))
            eventually(lambda: racing[0].done() or is_waiting_for_a_lock(url), WAIT_S)

    with ThreadPoolExecutor(1) as threads, transaction(url) as sender:
        one.transactions.publish_in(sender, [message("a0")])
        one.publish([message("a1")])
        with statements_of(one, before_the_commit):
            first = take(one)
        assert (names(first), racing[0].result(WAIT_S)) == (["a1"], [])
    one.settle(acks(first))
    assert names(take(other)) == ["a0"]


def test_consumers_that_settle_and_claim_in_batches_keep_every_lane_in_order(url, opened):
    sent = [message(f"{number}", f"lane{number % 20}") for number in range(400)]
    opened(url).publish(sent)
    runs, ended, lock = defaultdict(list), [], threading.Lock()

    def consume(broker):
        got, deadline = (), time.monotonic() + WAIT_S
        while len(ended) < len(sent) and time.monotonic() < deadline:
            settlements = []
            for each in got:
                is_retried = each.message.id.endswith("7") and each.message.body == b"[]"
                follow_ups = (replace(each.message, body=b"[1]"),) if is_retried else ()
                settlements.append(Settlement(each.receipt, Ack(), follow_ups=follow_ups))
                with lock:
                    runs[each.message.lane].append(each.message.id)
                    ended.extend([] if is_retried else [each])
            got = broker.settle(settlements, ClaimRequest(("q",), 4)).deliveries or broker.take(["q"], 4, 0.05)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(consume, [opened(url) for _ in range(4)]))
    expected = defaultdict(list)
    for each in sent:
        expected[each.lane] += [each.id] * (2 if each.id.endswith("7") else 1)
    with never_rerun():
        assert runs == expected


def test_a_single_acknowledgement_claims_from_lanes_that_are_new_to_the_consumer(url, opened):
    broker = opened(url)
    broker.publish([message(f"p{number}", "", False) for number in range(5)])
    first = take(broker, 1)
    broker.publish([message("a0", ordered=False)])
    assert names(broker.settle(acks(first), ClaimRequest(("q",), 3)).deliveries) == ["p1", "a0", "p2"]


@pytest.mark.parametrize("lane", ["a b", "é", "a\0", "a\n", "a" * 101])
def test_a_lane_that_cannot_be_stored_is_refused(tmp_path, opened, lane):
    broker = opened(f"db+sqlite:///{tmp_path}/tasks.db")
    with pytest.raises(BrokerRejected, match="lane must be at most 100 printable"):
        broker.publish([message("a0"), message("b0", lane)])
    assert (broker.admin.depth(), broker.lanes.lane("q", lane)) == ([], None)


# ---------------------------------------------------------------- costs


def cost_of(broker, call):
    """Return the result of a call, its number of statements on a queue, and the pages (PostgreSQL) or rows that its writes read.

    A survey is left out. It reads each new row once, and whether one falls due depends on the clock.
    """
    counter = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname LIKE 'celeriac_message%'"
    is_mysql, statements, reads = broker.facts.name == "mysql", [], [0]

    def note(conn, statement, _parameters):
        statements.append(statement)
        if statement.startswith(("BEGIN", "COMMIT")):
            with closing(conn.connection.cursor()) as cursor:
                if not is_mysql and statement != "COMMIT":  # the counts of earlier transactions may not be sent yet
                    cursor.execute("BEGIN")
                cursor.execute("SHOW SESSION STATUS LIKE 'Handler_read%'" if is_mysql else counter)
                reads.append(sum(int(row[-1]) for row in cursor.fetchall()) * (1 if statement == "COMMIT" else -1))
        if statement == "COMMIT":
            was_survey = any(
                "pg_locks" in each for each in takewhile(lambda each: "BEGIN" not in each, statements[::-1])
            )
            if was_survey:
                del reads[-2:]

    with statements_of(broker, note):
        result = call()
    return result, sum("(source)" in each for each in statements), sum(reads)


@pytest.mark.parametrize("ordered", [False, pytest.param(True, marks=pytest.mark.proof)])
def test_the_cost_of_a_claim_does_not_grow_with_a_backlog_whatever_the_statistics(url, opened, ordered):
    broker, is_mysql = opened(url), url.startswith("mysql")
    analyze = "ANALYZE TABLE celeriac_message" if is_mysql else "ANALYZE celeriac_message"
    if not is_mysql:
        sql(url, "ALTER TABLE celeriac_message SET (autovacuum_enabled = off)")

    def check():
        for _ in range(7):  # the server may change its plan after five runs
            broker.publish([message("b", ordered=ordered)])
            got, _, reads = cost_of(broker, lambda: take(broker, 4))
            assert (len(got), 0 < reads < 300) == (4, True), reads
            assert ("b" in names(got)) != ordered  # an ordered lane waits for the older messages
            broker.settle(acks(got))

    sql(url, analyze)
    broker.publish([message("a", ordered=ordered)] * 500 + [message("p", "", False)] * 500)
    check()
    columns = "state, queue, precedence, task_id, task, data, lane, lane_rank"
    lock = "FOR UPDATE SKIP LOCKED"  # MySQL would wait for the rows of the open transaction
    for _ in range(6):
        sql(url, f"INSERT INTO celeriac_message ({columns}) SELECT {columns} FROM celeriac_message {lock}")
    if not is_mysql:  # there the plan depends on the statistics, which InnoDB renews by itself
        check()
    sql(url, analyze)
    check()
    largest, *others = broker.lanes.largest_lanes("q", 5)
    assert [each.name for each in others] == (["b"] if ordered else [])
    assert (largest.name, largest.is_estimate, 20_000 < largest.waiting < 40_000) == ("a", True, True)


@pytest.mark.parametrize("ordered", [False, True])
def test_a_claim_from_many_lanes_takes_three_statements_and_one_from_none_takes_one(
    postgres_server, opened, monkeypatch, ordered
):
    monkeypatch.setattr(bounds, "CHECK_EACH_S", 3600)
    broker = opened(postgres_server.new_schema())
    broker.publish([message("a", f"lane{number}", ordered) for number in range(300)])
    take(broker, 1)
    got, statements, _ = cost_of(broker, lambda: take(broker, 200))
    assert (len({each.message.lane for each in got}), statements) == (200, 3)
    take(broker, 200)
    assert not take(broker)
    broker.publish([message("p", "", False)])
    assert cost_of(broker, lambda: take(broker))[1] == 1


@pytest.mark.never_rerun
def test_blocked_and_skipped_lanes_are_not_read_again_for_each_claim(url, opened, monkeypatch):
    monkeypatch.setattr(shortlists, "LIFE_PER_LANE_S", 1)
    broker, other, many = opened(url), opened(url), range(shortlists.HELD_UP_MAX + 100)
    other.publish([message(f"{n}-{place}", f"blocked{n}") for n in many for place in (0, 1)])
    held = take(other, len(many))
    other.publish([message(f"s{n}", f"skipped{n}", False) for n in many])
    broker.lanes.skip_lanes(skipped := frozenset(f"skipped{n}" for n in many))
    assert not take(broker)

    def cheaply(call):
        result, _, reads = cost_of(broker, call)
        assert 0 < reads < 300
        return result

    assert not cheaply(lambda: take(broker))
    other.publish([message("a0"), message("a1")])
    first = cheaply(lambda: take(broker))
    assert (names(first), cheaply(lambda: take(broker))) == (["a0"], [])
    assert names(cheaply(lambda: broker.settle(acks(first), ClaimRequest(("q",), 10))).deliveries) == ["a1"]
    broker.lanes.reopen_lanes(frozenset({"skipped7"}))
    assert names(cheaply(lambda: take(broker))) == ["s7"]

    monkeypatch.setattr(shortlists, "LIFE_PER_LANE_S", 0.0002)
    broker = opened(url)
    broker.lanes.skip_lanes(skipped)
    assert not take(broker)
    other.settle(acks(held[:1]))
    assert names(broker.take(["q"], 10, WAIT_S)) == [f"{names(held)[0][:-1]}1"]


WAITING = frozenset(f"waiting{number}" for number in range(1000))


@pytest.fixture
def beside_waiting(request, opened, monkeypatch):
    """Return a consumer that has passed over many skipped lanes, and another client of its database."""
    monkeypatch.setattr(shortlists, "INEXACT_LIFE_S", 3600)
    if getattr(request, "param", "postgres") == "postgres":
        url = request.getfixturevalue("postgres_server").new_database_with_tables()
        sql(url, "ALTER TABLE celeriac_message SET (autovacuum_enabled = off)")
    else:
        url = request.getfixturevalue("mariadb_server").new_database()
    broker, other = opened(url), opened(url)
    other.publish([message(name, name, False) for name in WAITING])
    broker.lanes.skip_lanes(WAITING)
    assert not take(broker)
    return url, broker, other


def take_cheaply(broker):
    """Return the ids from a claim that reads far fewer pages than there are waiting lanes."""
    got, _, reads = cost_of(broker, lambda: take(broker))
    assert 0 < reads < 100
    return names(got)


@pytest.mark.parametrize("statistics", ["none", "of an empty table", "current"])
def test_a_claim_never_reads_the_lanes_that_wait(postgres_server, opened, monkeypatch, statistics):
    monkeypatch.setattr(shortlists, "LIFE_PER_LANE_S", 0)
    url = postgres_server.new_database_with_tables()
    sql(url, "ALTER TABLE celeriac_message SET (autovacuum_enabled = off)")
    if statistics == "of an empty table":
        sql(url, "ANALYZE celeriac_message")
    broker = opened(url)
    broker.publish([message(name, name, ordered) for name in WAITING for ordered in (False, True)])
    if statistics == "current":
        sql(url, "ANALYZE celeriac_message")
    broker.lanes.skip_lanes(WAITING)
    assert not take(broker)

    for number in range(7):  # the server may change its plan after five runs
        assert take_cheaply(broker) == []
        for sent in message("plain", "", False), message("fair", "f", False), message("ordered", f"o{number}"):
            broker.publish([sent])
            assert take_cheaply(broker) == [sent.id]


@pytest.mark.parametrize("begins", ["before the list", "after the list"])
def test_a_late_commit_beside_waiting_lanes_is_found_by_the_next_claim(beside_waiting, opened, begins):
    url, broker, other = beside_waiting
    with transaction(url) as conn:
        other.transactions.publish_in(conn, [message("late", ordered=False)])
        other.publish([message("next", ordered=False)])
        if begins == "before the list":
            broker = opened(url)
            broker.lanes.skip_lanes(WAITING)
        assert names(take(broker)) == ["next"]
        assert take_cheaply(broker) == []
    assert take_cheaply(broker) == ["late"]


@pytest.mark.parametrize("beside_waiting", ["mariadb"], indirect=True)
def test_without_snapshots_a_late_commit_is_found_when_the_list_ends(beside_waiting, opened, monkeypatch):
    url, _, other = beside_waiting
    monkeypatch.setattr(shortlists, "INEXACT_LIFE_S", 0.3)
    broker = opened(url)
    broker.lanes.skip_lanes(WAITING)
    with transaction(url) as conn:
        other.transactions.publish_in(conn, [message("late", ordered=False)])
        other.publish([message("next", ordered=False), message("more", "waiting7", False)])
        assert names(take(broker)) == ["next"]
    assert names(broker.take(["q"], 10, WAIT_S)) == ["late"]


@pytest.mark.parametrize("beside_waiting", ["postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("cause", ["requeued", "delayed", "lease ended", "revived", "resumed", "reopened"])
def test_a_message_that_becomes_ready_beside_waiting_lanes_is_found_by_the_next_claim(beside_waiting, opened, cause):
    url, broker, other = beside_waiting
    owner = opened(url, lease_s=0.001) if cause == "lease ended" else other
    owner.lanes.skip_lanes(WAITING)
    other.publish([message("again", "a", False)])
    if cause == "resumed":
        other.lanes.pause_lanes("q", ["a"], "")
    elif cause == "reopened":
        broker.lanes.skip_lanes(frozenset("a"))
    else:
        (held,) = take(owner)
    assert take_cheaply(broker) == []

    if cause == "requeued":
        other.settle([Settlement(held.receipt, Requeue())])
    elif cause == "delayed":
        other.settle([Settlement(held.receipt, Requeue(0.001))])
        eventually(lambda: other.wakeups.delays.promote_if_due(is_notified=False))
    elif cause == "lease ended":
        eventually(other.sweep)
    elif cause == "revived":
        other.settle([Settlement(held.receipt, Bury("no"))])
        other.admin.revive(["again"])
    elif cause == "resumed":
        other.lanes.resume_lanes("q", ["a"])
    else:
        broker.lanes.reopen_lanes(frozenset("a"))
    assert take_cheaply(broker) == ["again"]


def test_a_follow_up_beside_waiting_lanes_is_claimed_in_its_own_transaction(beside_waiting):
    _, broker, other = beside_waiting
    other.publish([message("first", ordered=False)])
    (first,) = take(broker)
    settlement = Settlement(first.receipt, Ack(), follow_ups=(message("second", ordered=False),))
    assert names(broker.settle([settlement], ClaimRequest(("q",), 10)).deliveries) == ["second"]


def test_more_new_messages_than_waiting_lanes_hide_no_lane(beside_waiting):
    _, broker, other = beside_waiting
    other.publish([message("more", "waiting7", False)] * (2 * len(WAITING)))
    other.publish([message("last", ordered=False)])
    assert names(take(broker)) == ["last"]
    assert take_cheaply(broker) == []


@pytest.mark.parametrize("cause", ["time", "new connections"])
def test_all_lanes_are_read_again_in_case_a_row_has_an_old_transaction_id(beside_waiting, opened, monkeypatch, cause):
    url, broker, _ = beside_waiting
    if cause == "time":
        monkeypatch.setattr(shortlists, "EXACT_LIFE_S", 0)
        broker = opened(url)
        broker.lanes.skip_lanes(WAITING)
        assert not take(broker)
    sql(url, "UPDATE celeriac_message SET lane = 'other' WHERE lane = 'waiting7'")

    if cause == "new connections":
        assert not take(broker)
        sql(
            url,
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()",
        )
    assert names(take(broker)) == ["waiting7"]


def test_the_rows_of_a_restored_dump_are_not_taken_for_new_ones(beside_waiting):
    url, broker, _ = beside_waiting
    sql(url, "UPDATE celeriac_message SET written_by = written_by + 1000000000")
    assert take_cheaply(broker) == []
