"""What tools see of queues on Redis, Celery's too, and do to them: beyond what every broker promises."""

from __future__ import annotations

import json
import time
import zlib
from base64 import b64encode
from datetime import datetime, timedelta, timezone

import pytest

from celeriac._core.model.marks.cancel_scope import CancelScope
from celeriac._core.model.message import Depth, Message
from celeriac._core.wire.envelope import encode_envelope, list_level
from celeriac._core.wire.records import COMPRESSED_MARK
from celeriac.adapters.base.backlog import REQUEST_BYTES_MAX
from celeriac.adapters.redis import admin as redis_admin
from celeriac.adapters.redis.admin import RedisAdmin
from celeriac.adapters.redis.client.scripts import register_script, script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.adapters.redis.dead_letters import FailureKeys
from celeriac.adapters.redis.keys import RedisKeys, claim_tag
from celeriac.adapters.redis.sweep import RedisJanitor
from support.mutations import unreadable_envelope

pytestmark = pytest.mark.slow

SEP = "\x06\x16"
RESULTS_DB = 3


def with_task_header(name, body=b"[]", scope=None):
    """Return an envelope whose headers begin as those of a real call."""
    headers = {"lang": "py", "task": "t", "id": name, "cancel_scope": scope and scope.encode()}
    return encode_envelope(
        Message(name, "t", "q", json.dumps(headers, separators=(",", ":")).encode(), body), tag="tag"
    )


class Store:
    """A store as an outsider sees it, and the tools for it."""

    def __init__(self, url, client, prefix=""):
        self.client = client
        self.keys = RedisKeys(prefix)
        self.line = SharedRedisConnection(RedisAddress.parse(url, {"global_keyprefix": prefix}))
        self.admin = RedisAdmin(self.line, self.keys, FailureKeys("celery-task-meta-", RESULTS_DB))
        self.bury_script = register_script(
            "bury in a test",
            script("dead_letters").text
            + """
            local letter = {queue = ARGV[1], level = 3, task_id = ARGV[3], task = ARGV[4], reason = ARGV[5], deliveries = 2, crashes = 1}
            letter.index = ARGV[6] == '0' and {group = 'group', mixed_group = 'mixed', groups_max = 1, extra_bytes = 0, error = ''}
            bury(KEYS[1], tonumber(ARGV[7]), letter, ARGV[2])
            """,
        )

    def envelope(self, name, queue="q", **fields):
        return encode_envelope(Message(name, "t", queue, b"{}", b"[]", **fields), tag=f"tag-of-{name}")

    def push(self, name, queue="q", **fields):
        level = list_level(fields.get("priority"), self.keys.levels)
        self.client.sadd(self.keys.queues, queue)
        self.client.lpush(self.keys.list_of(queue, level), self.envelope(name, queue, **fields))

    def celerys(self, name, eta=None, exchange="", key="q"):
        return {
            "body": "W1tdLCB7fSwge31d",
            "content-encoding": "utf-8",
            "content-type": "application/json",
            "headers": {"lang": "py", "task": "t", "id": name, "eta": eta},
            "properties": {
                "correlation_id": name,
                "delivery_info": {"exchange": exchange, "routing_key": key},
                "priority": 0,
                "body_encoding": "base64",
                "delivery_tag": f"tag-of-{name}",
            },
        }

    def celery_pushes(self, name, eta=None, key="q"):
        self.client.lpush(self.keys.prefix + key, json.dumps(self.celerys(name, eta)))

    def celery_claims(self, name, exchange="", key="q"):
        value = json.dumps([self.celerys(name, exchange=exchange, key=key), exchange, key])
        self.client.hset(self.keys.unacked, f"tag-of-{name}", value)
        self.client.zadd(self.keys.unacked_index, {f"tag-of-{name}": time.time()})

    def claim(self, raw):
        number = self.client.zcard(self.keys.unacked_index)
        tag = claim_tag("holder", number, 0, "q")
        self.client.hset(self.keys.unacked, tag, b"[" + raw + b',"","q"]')
        self.client.zadd(self.keys.unacked_index, {tag: time.time() + 300 + number})

    def bury(self, name, queue="q", *, task="t", parked=False, at=1000.0):
        args = [queue, self.envelope(name, queue), name, task, "why", int(parked), at]
        self.line.eval(self.bury_script, [self.keys.own_prefix], args)

    def depth(self, queue="q"):
        (found,) = self.admin.depth([queue])
        return found

    def peek(self, *args):
        return [each.message.id for each in self.admin.peek("q", *args)]


@pytest.fixture(params=["", "app:"])
def store(redis_server, redis_url, request):
    with redis_server.client() as client:
        made = Store(redis_url, client, request.param)
        yield made
        made.line.close()


def in_future(seconds, hours=0):
    """As Celery writes an ETA, in the zone of a sender."""
    zone = timezone(timedelta(hours=hours))
    return datetime.fromtimestamp(time.time() + seconds, zone).isoformat()


# ---------------------------------------------------------------- looking


@pytest.mark.parametrize("hours", [0, 5.5, -8])
def test_a_message_that_celery_sent_with_an_eta_counts_as_delayed_until_then(store, hours):
    store.celery_pushes("now")
    store.celery_pushes("later", in_future(3600, hours))
    store.celery_pushes("by now", in_future(-1, hours))
    assert store.depth() == Depth("q", ready=2, delayed=1)
    assert store.peek(10, "ready") == ["now", "by now"]
    (late,) = store.admin.peek("q", 10, "delayed")
    assert late.message.id == "later"
    assert late.due_at == pytest.approx(time.time() + 3600, abs=30)


def test_peek_orders_delayed_messages_by_due_time_across_lists_and_sets(store):
    now = time.time()
    store.push("on a list", eta_at=now + 200)
    for number, (name, at) in enumerate({"first": now + 100, "last": now + 300}.items()):
        store.client.zadd(store.keys.due("q"), {b"%016x 0 " % number + store.envelope(name): at})
    assert store.peek(10, "delayed") == ["first", "on a list", "last"]
    assert store.peek(2, "delayed") == ["first", "on a list"]


def test_a_due_delayed_message_counts_as_ready_before_it_is_promoted(store):
    store.push("waiting")
    store.push("low", priority="low")
    store.client.zadd(store.keys.due("q"), {b"%016x 0 " % 1 + store.envelope("due"): time.time() - 1})
    assert store.depth() == Depth("q", ready=3)
    assert store.peek(10) == ["due", "waiting", "low"]


def test_the_depth_of_a_list_beyond_the_scan_limit_is_an_estimate(store, monkeypatch):
    monkeypatch.setattr(redis_admin, "SCANNED_MAX", 1200)
    with store.client.pipeline() as pipe:
        for number in range(1300):
            pipe.lpush(store.keys.list_of("q", 0), store.envelope(f"m{number}", eta_at=time.time() + 3600))
        pipe.execute()
    assert store.depth() == Depth("q", delayed=1300, is_estimate=True)
    assert len(store.peek(1200, "delayed")) == 1200
    assert len(store.peek(5000, "delayed")) == 1300
    assert not store.peek(5000, "ready")
    store.client.lpush(store.keys.list_of("q", 0), *(store.envelope(f"r{number}") for number in range(900)))
    assert store.depth() == Depth("q", ready=900, delayed=1300, is_estimate=True)


def test_peek_reads_a_long_list_up_to_its_limit(store):
    with store.client.pipeline() as pipe:
        for number in range(12_000):
            pipe.lpush(store.keys.list_of("q", 0), store.envelope(f"m{number:05}"))
        pipe.execute()
    assert store.peek(1_000_000) == [f"m{number:05}" for number in range(12_000)]
    assert store.peek(11_500)[-1] == "m11499"


def test_peek_reads_the_whole_deferred_set(store):
    now = time.time()
    with store.client.pipeline() as pipe:
        for number in range(3000):
            due_at = now - 10 + number / 1000 if number < 1500 else now + 1000 + number
            pipe.zadd(store.keys.due("q"), {b"%016x 0 " % number + store.envelope(f"m{number:04}"): due_at})
        pipe.execute()
    assert store.peek(10_000, "ready") == [f"m{number:04}" for number in range(1500)]
    assert store.peek(10_000, "delayed") == [f"m{number:04}" for number in range(1500, 3000)]
    assert store.peek(1200, "delayed")[-1] == "m2699"


def test_claims_of_celerys_workers_are_counted_by_queue(store):
    store.client.sadd(store.keys.binding("ex"), f"k{SEP}{SEP}q")
    store.client.sadd(store.keys.binding("topics"), f"x.#{SEP}^x\\..*?${SEP}q")
    store.celery_claims("a")
    store.celery_claims("b", exchange="ex", key="k")
    store.celery_claims("c", exchange="topics", key="x.y")
    store.celery_claims("d", key="other")
    store.celery_claims("e", exchange="topics", key="y")
    assert store.depth().claimed == 3
    assert store.peek(10, "claimed") == ["a", "b", "c"]
    assert store.peek(2, "claimed") == ["a", "b"]


@pytest.mark.never_rerun
def test_a_claim_shows_its_attempt_and_its_crashes(store):
    raw = store.envelope("a").replace(b"[1, null, 0, 0, 0]", b"[1, null, 2, 1, 0]")
    tag = claim_tag("holder", 7, 0, "q")
    store.client.hset(store.keys.unacked, tag, b"[" + raw + b',"","q"]')
    store.client.zadd(store.keys.unacked_index, {tag: time.time() + 300})
    (view,) = store.admin.peek("q", 10)
    assert (view.state, view.attempt, view.crashes) == ("claimed", 3, 1)


def test_an_id_counts_as_claimed_wherever_its_message_has_it(store):
    protocol_1 = store.celerys("in-the-body")
    protocol_1["body"] = b64encode(b'{"task": "t", "id": "in-the-body"}').decode()
    protocol_1["headers"] = {}
    protocol_1["properties"]["correlation_id"] = "unrelated"
    store.claim(json.dumps(protocol_1).encode())
    store.celery_claims("of-celery")
    store.claim(with_task_header("own", scope=CancelScope(ancestors=("order:17", "größe 1"))))
    store.claim(with_task_header('with "quotes"'))
    store.client.zadd(store.keys.unacked_index, {"has-just-ended": 0})

    for claimed in ("in-the-body", "of-celery", "own", "order:17", "größe 1", 'with "quotes"'):
        assert store.admin.find_unclaimed([claimed]) == []
        assert store.admin.find_unclaimed([claimed, claimed + "2"]) == [claimed + "2"]
    assert store.admin.find_unclaimed(["ow", "unknown"]) == ["ow", "unknown"]


def test_the_search_for_a_claimed_id_covers_all_claims_and_fetches_no_others(store):
    body = b"x" * (REQUEST_BYTES_MAX // 4)
    for number in range(10):
        store.claim(with_task_header(f"large-{number}", body))
    store.claim(with_task_header("the-last"))

    sent_before = store.client.info("stats")["total_net_output_bytes"]
    assert store.admin.find_unclaimed(["the-last"]) == []
    assert store.admin.find_unclaimed(["unknown"]) == ["unknown"]
    assert store.client.info("stats")["total_net_output_bytes"] - sent_before < len(body)


def test_a_message_in_a_consumers_inbox_counts_as_ready(store):
    store.client.zadd(store.keys.leases, {"holder": time.time() + 60})
    store.client.lpush(store.keys.inbox("holder", 3, "q"), store.envelope("a"))
    assert store.depth() == Depth("q", ready=1)


def test_depth_lists_queues_bound_by_celery_except_control_and_event_queues(store):
    store.push("a", "ours")
    for exchange, members in {
        "theirs": [f"theirs{SEP}{SEP}theirs"],
        "topics": [f"x.*{SEP}^x\\.[^\\.]+${SEP}xs", f"y{SEP}y{SEP}ys"],
        "celery.pidbox": [f"{SEP}{SEP}celery@host.celery.pidbox"],
        "reply.celery.pidbox": [f"oid{SEP}{SEP}oid.reply.celery.pidbox"],
        "celeryev": [f"#{SEP}#{SEP}celeryev.some"],
    }.items():
        store.client.sadd(store.keys.binding(exchange), *members)
    assert [each.queue for each in store.admin.depth()] == ["ours", "theirs", "xs", "ys"]


def test_an_unreadable_message_is_shown_as_such(store):
    raw = unreadable_envelope(store.envelope("m"))
    store.client.lpush(store.keys.list_of("q", 0), raw)
    (view,) = store.admin.peek("q", 10)
    assert view.message.body == raw


# ---------------------------------------------------------------- doing


def test_purge_deletes_the_lists_of_all_priorities_and_what_is_deferred(store):
    for priority in ("high", "normal", "low"):
        store.push(f"{priority}", priority=priority)
    store.client.zadd(store.keys.due("q"), {b"%016x 0 " % 1 + store.envelope("later"): time.time() + 60})
    store.push("elsewhere", "q2")
    assert store.admin.purge("q") == 4
    assert store.depth() == Depth("q")
    assert store.depth("q2") == Depth("q2", ready=1)


def test_revived_dead_letters_go_to_the_front_of_their_priority_list_oldest_first(store):
    store.push("waiting")
    for name in ("a", "b", "c"):
        store.bury(name)
    assert store.admin.revive(["c", "a"]) == 2
    raws = store.client.lrange(store.keys.list_of("q", 3), 0, -1)
    assert [json.loads(raw)["properties"]["correlation_id"] for raw in raws] == ["c", "a"]
    assert json.loads(raws[0])["celeriac"] == [1, None, 2, 0, 0], "deliveries stay, crashes are forgotten"
    assert [each.message.id for each in store.admin.dead("q", 10)] == ["b"]


def test_dead_letters_of_the_same_task_are_kept_and_revived_together(store):
    store.bury("a", at=1.0)
    store.bury("a", at=2.0)
    assert [each.buried_at for each in store.admin.dead("q", 10)] == [2.0, 1.0]
    assert store.admin.revive(["a"]) == 2
    assert store.depth() == Depth("q", ready=2)


def test_a_great_many_parked_messages_are_revived_all_and_in_order(store):
    for number in range(600):
        store.bury(f"m{number:03}", task=f"task{number % 2}", parked=True, at=float(number))
    store.bury("failed", task="task0")
    assert store.admin.revive(parked_tasks=["task0", "unknown"]) == 300
    assert store.depth() == Depth("q", ready=300, dead=1, parked=300)
    assert store.peek(3) == ["m000", "m002", "m004"]


def test_nothing_is_left_of_dead_letters_that_are_gone(store):
    before = set(store.client.scan_iter())
    store.bury("a")
    store.bury("b", parked=True)
    assert store.admin.drop(["a", "b"]) == 2
    own_prefix = store.keys.own_prefix.encode()
    assert set(store.client.scan_iter()) - before == {
        own_prefix + name for name in (b"dead-letters:sequence", b"index:totals", b"queues")
    }


def test_reviving_deletes_the_record_of_a_failure_in_another_database_and_never_a_success(store, redis_server):
    with redis_server.client(RESULTS_DB) as results:
        results.set("celery-task-meta-a", '{"status": "FAILURE", "result": null}')
        results.set("celery-task-meta-b", '{"status": "SUCCESS", "result": 1}')
        for name in ("a", "b", "c"):
            store.bury(name)
        assert store.admin.revive(["a", "b", "c"]) == 3
        assert set(results.scan_iter()) == {b"celery-task-meta-b"}
        results.flushdb()
    assert store.depth().ready == 3, "the line is at its own database again"


def test_records_that_are_compressed_are_looked_into_before_they_are_deleted(store, redis_server):
    with redis_server.client(RESULTS_DB) as results:
        for name, state in {"a": "FAILURE", "b": "SUCCESS"}.items():
            payload = COMPRESSED_MARK + b"application/x-gzip\0" + zlib.compress(b'{"status": "%b"}' % state.encode())
            results.set(f"celery-task-meta-{name}", payload)
            store.bury(name)
        assert store.admin.revive(["a", "b"]) == 2
        assert set(results.scan_iter()) == {b"celery-task-meta-b"}
        results.flushdb()
    assert store.depth().ready == 2


def test_reviving_a_dead_letter_publishes_a_wakeup_for_a_polled_list(store):
    store.bury("a")
    place = store.keys.list_of("q", 3)
    store.client.sadd(store.keys.polled_lists, place)
    with store.client.pubsub() as listener:
        listener.subscribe(store.keys.wakeup_channel)
        listener.get_message(timeout=5)
        store.admin.revive(["a"])
        heard = listener.get_message(timeout=5)
    assert heard is not None
    assert heard["data"] == place.encode()


# ---------------------------------------------------------------- on a cluster


def test_on_a_cluster_all_of_it_works_under_one_hash_tag(cluster):
    address = RedisAddress.parse(cluster.url(), {})
    keys, line = RedisKeys(address.prefix), SharedRedisConnection(address)
    admin = RedisAdmin(line, keys, FailureKeys(f"{address.prefix}celery-task-meta-", 0))
    janitor = RedisJanitor(line, keys, "me", lease_s=5.0, dead_expires_s=60.0, visibility_s=60.0)
    envelope = encode_envelope(Message("a", "t", "q", b"{}", b"[]"), tag="tag")
    line.call("SADD", keys.queues, "q")
    line.call("ZADD", keys.due("q"), time.time() - 1, b"%016x 0 " % 1 + envelope)
    line.call("ZADD", f"{keys.own_prefix}next-due", time.time() - 1, "q")
    line.call("ZADD", keys.leases, 1.0, "dead")
    tag = claim_tag("dead", 1, 0, "q")
    line.call("HSET", keys.unacked, tag, b"[" + envelope + b',"","q"]')
    line.call("ZADD", keys.unacked_index, time.time() + 300, tag)
    admin.cancel(["absent"], 0.0)
    assert admin.depth() == [Depth("q", ready=1, claimed=1)]
    assert janitor.sweep() == 1
    assert admin.depth(["q"]) == [Depth("q", ready=2)]
    assert not line.call("EXISTS", keys.cancelled)
    assert admin.revive(["a"], parked_tasks=["t"]) == 0
    assert admin.purge("q") == 2
    line.close()
