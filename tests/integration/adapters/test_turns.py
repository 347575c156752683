"""The exact order of weighted and nested turns on SQLite and SQL databases, also after other releases' statements."""

import random
import sqlite3
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import chain

import pytest
from msgspec.structs import replace

from celeriac._core.limits.lanes import SUBLANE_HEADER, SUBLANE_MAX, lane_weights, lane_within
from celeriac._core.model.message import Ack, Bury, Message, Requeue, Settlement
from celeriac._core.model.ports.backlog import Change
from celeriac.adapters.sql import schema
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac.adapters.sqlite.schema import MIGRATIONS, check_version, migrate
from integration.adapters.sql.test_lanes import cost_of
from support.databases import new_url
from support.servers.sql import sql
from support.waiting import eventually

SERVERS = [
    pytest.param("postgres", marks=pytest.mark.slow),
    *(pytest.param(name, marks=pytest.mark.proof) for name in ("mariadb", "mysql")),
]


@pytest.fixture(params=["sqlite", pytest.param("db+sqlite", marks=pytest.mark.slow), *SERVERS])
def url(request, tmp_path):
    if request.param.endswith("sqlite"):
        return f"{request.param}:///{tmp_path}/queue.db"
    return new_url(request, request.param, tmp_path)


@pytest.fixture
def opened(url):
    """Open brokers on the store, each with these weights."""
    with ExitStack() as stack:

        def open_broker(lease_s=600, **weights):
            kind = SqliteBroker if url.startswith("sqlite") else SqlBroker
            broker = stack.enter_context(closing(kind(url, {"lease_s": lease_s})))
            broker.open()
            broker.lanes.weigh_lanes(lane_weights({lane(name): weight for name, weight in weights.items()}))
            return broker

        yield open_broker


def lane(name):
    return f"fair:tenant:{name * 32}"


def messages(name, count, sublane=0, queue="q"):
    """Return messages with ids such as ``a7-0``, the first of the lane ``a`` and the sublane 7."""
    headers = f'{{"{SUBLANE_HEADER}":{sublane}}}'.encode() if sublane else b"{}"
    return [Message(f"{name}{sublane}-{at}", "add", queue, headers, b"[]", lane=lane(name)) for at in range(count)]


def take(broker, limit, queue="q"):
    got = broker.take([queue], limit, 0)
    broker.settle([Settlement(each.receipt, Ack()) for each in got])
    return [each.message.id for each in got]


def parts(ids):
    return " ".join(name.partition("-")[0] for name in ids)


def mixed_backlog(seed, queue):
    chance = random.Random(seed)
    sent = []
    for name in "abcde":
        for sublane in chance.sample([0, 1, 2, 3, 900, SUBLANE_MAX], chance.choice([1, 1, 2, 5])):
            sent += messages(name, chance.choice([1, 1, 2, 7]), sublane, queue)
    return sent


def test_a_lane_gets_its_weight_and_its_sublanes_share_that(opened):
    broker = opened(a=3)
    broker.publish(messages("a", 9, 1) + messages("a", 9, 2) + messages("b", 9))

    assert parts(take(broker, 8)) in {"a1 a2 a1 b0 a2 a1 a2 b0", "b0 a1 a2 a1 b0 a2 a1 a2"}


@pytest.mark.parametrize("seed", range(3))
def test_the_order_is_the_same_in_claims_of_any_size_and_with_hand_backs(opened, seed):
    broker = opened(a=3, b=2, e=100)
    chance = random.Random(seed)
    count = len(mixed_backlog(seed, "q"))
    for queue in ("whole", "single", "mixed", "returned"):
        broker.publish(mixed_backlog(seed, queue))

    expected = take(broker, 2 * count, "whole")
    assert len(set(expected)) == count
    assert [name for _ in range(count) for name in take(broker, 1, "single")] == expected

    order = []
    while got := take(broker, chance.randint(2, 9), "mixed"):
        order += got
    assert order == expected

    order = []
    while got := broker.take(["returned"], 9, 0):
        started = got[: chance.randint(1, 3)]
        broker.settle([Settlement(each.receipt, Ack() if each in started else Requeue()) for each in got])
        order += [each.message.id for each in started]
    assert order == expected


def test_a_lane_under_a_limit_has_the_weight_of_its_fair_lane_in_a_consumer_that_never_skipped_it(opened):
    sent = messages("a", 20) + messages("b", 20)
    opened().publish([replace(each, lane=lane_within("limit:add:key", each.lane)) for each in sent])

    assert Counter(name[0] for name in take(opened(a=3), 16)) == {"a": 12, "b": 4}


@pytest.mark.parametrize("url", ["sqlite", *SERVERS], indirect=True)
def test_consumers_that_claim_at_once_give_the_right_shares_together(opened):
    uploads = [each for sublane in range(1, 41) for each in messages("b", 10, sublane)]
    opened().publish(messages("a", 400, 1) + messages("a", 400, 2) + uploads + messages("c", 400))

    def consume(broker, limit):
        return [name for _ in range(240 // limit) for name in take(broker, limit)]

    with ThreadPoolExecutor(4) as threads:
        taken = list(chain.from_iterable(threads.map(consume, [opened(a=3) for _ in range(4)], (3, 4, 8, 16))))
    assert len(set(taken)) == len(taken) == 960
    shares = Counter(name[:2] if name[0] == "a" else name[0] for name in taken)
    assert shares == {"a1": 288, "a2": 288, "b": 192, "c": 192}


@pytest.mark.parametrize("way", ["requeued", "delayed", "lease ended", "revived", "moved"])
def test_a_message_returns_to_its_sublane(opened, way):
    broker = opened()
    owner = opened(lease_s=0.001) if way == "lease ended" else broker
    broker.publish(messages("a", 2, 2, queue="other" if way == "moved" else "q"))
    held = owner.take(["q"], 2, 0)

    if way == "moved":
        broker.backlog.change("other", None, None, 9, Change(lambda old: replace(old.message, queue="q")))
    elif way == "lease ended":
        eventually(broker.sweep)
    else:
        verdict = {"requeued": Requeue(), "delayed": Requeue(0.001), "revived": Bury("no")}[way]
        broker.settle([Settlement(each.receipt, verdict) for each in held])
        broker.admin.revive(["a2-0", "a2-1"])

    broker.publish(messages("a", 2) + messages("a", 2, 1))
    order = []

    def is_complete():
        reader = opened()
        got = reader.take(["q"], 9, 0)
        order[:] = [each.message.id for each in got]
        reader.settle([Settlement(each.receipt, Requeue()) for each in got])
        return len(got) == 6

    eventually(is_complete)
    assert order == ["a0-0", "a1-0", "a2-0", "a0-1", "a1-1", "a2-1"]


def test_a_lane_is_counted_paused_and_purged_as_a_whole_and_shown_with_its_oldest_message(opened):
    broker = opened()
    broker.publish(messages("a", 2, 900) + messages("a", 2, 5) + messages("a", 1))

    (listed,) = broker.lanes.largest_lanes("q", 5)
    (counted,) = broker.lanes.count_lanes("q", 5).lanes
    assert (listed.waiting, listed.first.message.id) == (5, "a900-0")
    assert (counted.due, counted.first.message.id) == (5, "a900-0")
    assert [each.message.id for each in broker.backlog.fronts("q")] == ["a900-0"]
    assert broker.backlog.next_tasks(["q"], 10) == {"add"}

    broker.lanes.pause_lanes("q", [lane("a")], "")
    assert take(broker, 9) == []
    broker.lanes.resume_lanes("q", [lane("a")])
    assert take(broker, 2) == ["a0-0", "a5-0"]
    assert broker.admin.purge("q") == 3
    assert broker.lanes.lane("q", lane("a")) is None


@pytest.mark.parametrize("url", SERVERS, indirect=True)
@pytest.mark.parametrize("others", [0, 2])
def test_a_dead_letter_that_an_older_release_has_revived_as_an_ordered_one_is_delivered(url, opened, others):
    broker = opened()
    broker.publish(messages("a", 1, 7))
    sql(url, f"UPDATE celeriac_message SET lane_rank = {schema.ORDERED} WHERE task_id = 'a7-0'")
    broker.publish(messages("a", others, 8))

    assert len(take(broker, 9)) == 1 + others


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_a_release_without_sublanes_shares_the_file_and_hides_nothing(url, opened):
    with closing(sqlite3.connect(url.removeprefix("sqlite:///"), isolation_level=None)) as older:
        migrate(older, MIGRATIONS[:1])
        broker = opened()
        broker.publish(messages("a", 2, 7))
        assert check_version(older, MIGRATIONS[:1])

        # It claims the first message and hands it back.
        row = older.execute("select key, queue, rank, attempt, crashes from ready order by key").fetchone()
        older.execute("delete from ready where key=?", row[:1])
        older.execute("insert into ready(key, queue, rank, attempt, crashes) values(?,?,?,?,?)", row)

    assert take(broker, 9) == ["a7-0", "a7-1"]


@pytest.mark.parametrize("url", SERVERS, indirect=True)
@pytest.mark.parametrize("shape", ["keys", "uploads", "long uploads"])
def test_a_claim_reads_little_of_many_weighted_keys_or_uploads_whatever_the_statistics(url, opened, shape):
    is_mysql = url.startswith("mysql")
    analyze = "ANALYZE TABLE celeriac_message" if is_mysql else "ANALYZE celeriac_message"
    if not is_mysql:
        sql(url, "ALTER TABLE celeriac_message SET (autovacuum_enabled = off)")
    sql(url, analyze)

    names = [f"fair:tenant:{number:032}" for number in range(3000)]
    backlogs = {
        "keys": [replace(each, lane=name) for name in names for each in messages("a", 1)],
        "uploads": [each for sublane in range(3000) for each in messages("a", 1, sublane)],
        "long uploads": [each for sublane in range(3) for each in messages("a", 1000, sublane)],
    }
    broker = opened()
    broker.lanes.weigh_lanes(lane_weights(dict.fromkeys(names, 100)))
    broker.publish(backlogs[shape])
    broker.take(["q"], 1, 0)

    for is_analyzed in [True] if is_mysql else [False, True]:  # InnoDB renews its statistics by itself
        if is_analyzed:
            sql(url, analyze)
        for _ in range(7):  # the server may change its plan after five runs
            got, statements, reads = cost_of(broker, lambda: broker.take(["q"], 8, 0))
            assert (len(got), statements <= 5, 0 < reads < 500) == (8, True, True), (statements, reads)
