"""Who looks after a store on Redis: what comes back of the dead, of Celery's workers, and what goes when it is over."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from redis.exceptions import OutOfMemoryError

from celeriac._core.model.message import Message
from celeriac._core.wire.envelope import encode_envelope, list_level
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.redis import overdue, sweep
from celeriac.adapters.redis.admin import RedisAdmin
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.adapters.redis.dead_letters import RedisDeadLetters
from celeriac.adapters.redis.keys import RedisKeys, claim_tag
from celeriac.adapters.redis.overdue import Restorer
from celeriac.adapters.redis.sweep import RedisJanitor
from support.waiting import eventually

pytestmark = pytest.mark.slow

SEP = "\x06\x16"
AHEAD_S = 300


class Store:
    """A store as an outsider sees it, and the janitors of it."""

    def __init__(self, url, client):
        self.url = url
        self.client = client
        self.keys = RedisKeys()
        self.line = SharedRedisConnection(RedisAddress.parse(url, {}))
        self.admin = RedisAdmin(self.line, self.keys)

    def janitor(self, owner="me", *, lease_s=30.0, visibility_s=3600.0, dead_expires_s=1000.0, line=None):
        return RedisJanitor(
            line or self.line,
            self.keys,
            owner,
            lease_s=lease_s,
            dead_expires_s=dead_expires_s,
            visibility_s=visibility_s,
        )

    def envelope(self, name, queue="q", **fields):
        return encode_envelope(Message(name, "t", queue, b"{}", b"[]", **fields), tag=f"tag-of-{name}")

    def push(self, name, queue="q", **fields):
        level = list_level(fields.get("priority"), self.keys.levels)
        self.client.sadd(self.keys.queues, queue)
        self.client.lpush(self.keys.list_of(queue, level), self.envelope(name, queue, **fields))

    def set_aside(self, name, due_at, queue="q", level=0):
        """Kept until it is due, as our scripts do it."""
        number = self.client.incr(f"{self.keys.own_prefix}due-sequence")
        member = b"%016x %d " % (number, level) + self.envelope(name, queue)
        self.client.zadd(self.keys.due(queue), {member: due_at})
        self.client.zadd(f"{self.keys.own_prefix}next-due", {queue: due_at}, lt=True)
        self.client.sadd(self.keys.queues, queue)

    def ids(self, queue="q", level=0):
        """What is on a list, in the order of delivery."""
        raws = self.client.lrange(self.keys.list_of(queue, level), 0, -1)
        return [json.loads(raw)["properties"]["correlation_id"] for raw in reversed(raws)]

    def marks(self, queue="q"):
        """(id, deliveries, crashes) on a list, in the order of delivery."""
        return [(each.message.id, each.attempt, each.crashes) for each in self.admin.peek(queue, 1000, "ready")]

    def owner(self, name, claims=(), *, ended_s=1.0, running=(), inbox=(), queue="q"):
        """One of ours whose lease ended so long ago."""
        for key, task_id in enumerate(claims, 1):
            tag = claim_tag(name, key, 0, queue)
            self.client.hset("unacked", tag, b"[" + self.envelope(task_id, queue) + b',"","%b"]' % queue.encode())
            self.client.zadd("unacked_index", {tag: time.time() + AHEAD_S})
        self.client.hset(
            self.keys.owner(name), mapping={"running": " ".join(map(str, running)), f"inbox:0:{queue}": "1"}
        )
        for task_id in inbox:
            self.client.lpush(self.keys.inbox(name, 0, queue), self.envelope(task_id, queue))
        self.client.zadd(self.keys.leases, {name: time.time() - ended_s})

    def celery_claim(self, name, held_s, *, exchange="", key="q", priority=0, **properties):
        """What a worker of Celery's kind holds, as it writes it."""
        envelope = {
            "body": "W1tdLCB7fSwge31d",
            "content-encoding": "utf-8",
            "content-type": "application/json",
            "headers": {"lang": "py", "task": "t", "id": name},
            "properties": {
                "correlation_id": name,
                "delivery_mode": 2,
                "delivery_info": {"exchange": exchange, "routing_key": key},
                "priority": priority,
                "body_encoding": "base64",
                "delivery_tag": f"tag-of-{name}",
                **properties,
            },
        }
        self.client.hset("unacked", f"tag-of-{name}", json.dumps([envelope, exchange, key]))
        self.client.zadd("unacked_index", {f"tag-of-{name}": time.time() - held_s})


@pytest.fixture
def store(redis_server, redis_url, monkeypatch):
    # On a busy machine a test may take longer than the usual term, and a sweep than it should; who is to be short-lived
    # has a short lease.
    for name in ("_TERM_EXTRA_S", "_SWEEP_S_MAX"):
        monkeypatch.setattr(sweep, name, 30.0)
    with redis_server.client() as client:
        made = Store(redis_url, client)
        yield made
        made.line.close()


@pytest.fixture
def proxied_line(proxy):
    with closing(SharedRedisConnection(RedisAddress.parse(f"redis://{proxy.host}:{proxy.port}/0", {}))) as line:
        yield line


# ---------------------------------------------------------------- whose turn it is


def test_only_the_elected_janitor_sweeps(store):
    first, second = store.janitor("first"), store.janitor("second")
    first.sweep()
    store.owner("dead", ["a"])
    assert second.sweep() == 0
    assert first.sweep() == 1
    assert (first.is_janitor, second.is_janitor) == (True, False)


def test_every_sweeper_learns_whether_tasks_are_parked(store):
    for parked in (False, True):
        first, second = store.janitor("first"), store.janitor("second")
        assert first.saw_parked
        assert second.saw_parked
        if parked:
            store.client.sadd(f"{store.keys.own_prefix}parked-tasks", "t")
        first.sweep()
        second.sweep()
        assert (first.saw_parked, second.saw_parked) == (parked, parked)
        first.leave()


@pytest.mark.parametrize("reason", [None, "busy", "another worker", "due soon", "short lease"])
def test_only_a_single_idle_worker_with_nothing_due_rests_between_sweeps(store, monkeypatch, reason):
    monkeypatch.setattr(sweep, "_REST_S", 600)
    janitor = store.janitor(lease_s=1 if reason == "short lease" else 1000)
    store.owner("me", ended_s=-1000)
    store.set_aside("later", time.time() + (500 if reason == "due soon" else 5000))
    if reason == "another worker":
        store.owner("other", ended_s=-1000)
    janitor.sweep(is_idle=True)
    store.client.delete(store.keys.janitor)
    janitor.sweep(is_idle=reason != "busy")
    assert store.client.exists(store.keys.janitor) == (reason is not None)


def test_a_janitor_with_lanes_to_check_does_not_rest(store, open_broker, monkeypatch):
    monkeypatch.setattr(sweep, "_REST_S", 600)
    open_broker().publish([Message("a", "t", "q", b"{}", b"[]", lane="fair:a")])
    janitor = store.janitor(lease_s=1000)
    store.owner("me", ended_s=-1000)
    janitor.sweep(is_idle=True)

    store.client.delete(store.keys.janitor)
    janitor.sweep(is_idle=True)
    assert store.client.exists(store.keys.janitor)


def test_a_rest_is_shorter_than_a_lease_and_does_not_count_as_an_outage(store, monkeypatch):
    monkeypatch.setattr(sweep, "_REST_S", 600)
    janitor = store.janitor(lease_s=100)
    store.owner("me", ended_s=-1000)
    janitor.sweep(is_idle=True)
    assert 0 < store.client.pttl("celeriac:1:resting") < 100_000
    store.client.delete("celeriac:1:swept")  # it expires during the rest
    store.owner("started and killed meanwhile", ["a"])
    assert janitor.sweep() == 1


def test_leave_ends_the_term_only_when_the_janitor_calls_it(store):
    first, second = store.janitor("first"), store.janitor("second")
    first.sweep()
    second.leave()
    assert store.client.get(store.keys.janitor) == b"first"
    first.leave()
    second.sweep()
    assert second.is_janitor


def test_a_janitor_that_died_is_replaced_when_its_term_is_over(store):
    store.janitor("dead", lease_s=0.2).sweep()
    successor = store.janitor("heir")
    store.owner("other", ["a"])
    eventually(successor.sweep, 5, "the heir takes over")
    assert successor.is_janitor


def test_a_term_outlasts_the_next_pause_but_not_a_long_lease(store):
    janitor = store.janitor(lease_s=1000)
    janitor.sweep()
    pause_s = janitor.next_sweep_s()
    assert pause_s < store.client.pttl(store.keys.janitor) / 1000 <= pause_s + sweep._TERM_EXTRA_S


def test_a_sweeper_that_is_not_the_janitor_rarely_contacts_the_server(store, monkeypatch):
    monkeypatch.setattr(sweep, "_TAKEOVER_PAUSE_MIN_S", 30.0)
    store.janitor("first").sweep()
    line = SharedRedisConnection(RedisAddress.parse(store.url, {}))
    second = store.janitor("second", line=line)
    second.sweep()
    trips = line.conn.trips
    for _ in range(100):
        second.sweep()
    assert line.conn.trips == trips
    line.close()


def test_an_idle_sweep_is_one_round_trip(store):
    janitor = store.janitor()
    janitor.sweep()
    trips = store.line.conn.trips
    janitor.sweep()
    assert store.line.conn.trips == trips + 1


@pytest.mark.parametrize(("owners", "pause_s"), [(50, 10), (500, 30)])
def test_the_more_workers_there_are_the_less_often_each_tries_to_take_over(store, owners, pause_s):
    store.client.zadd(store.keys.leases, {f"o{number}": time.time() + 1000 for number in range(owners)})
    store.janitor("first").sweep()
    second = store.janitor("second")

    before = time.monotonic()
    second.sweep()
    assert before + pause_s <= second._takeover_at <= time.monotonic() + pause_s


# ---------------------------------------------------------------- when it sweeps


@pytest.mark.parametrize(("lease_s", "pause_s"), [(30, 2), (3, 1), (0.3, 0.5)])
def test_a_short_lease_shortens_the_pause_between_sweeps(store, lease_s, pause_s):
    janitor = store.janitor(lease_s=lease_s)
    janitor.sweep()
    assert janitor.next_sweep_s() == pause_s


def test_a_sweep_that_has_found_work_is_soon_followed_by_another(store):
    store.celery_claim("a", 4000)
    janitor = store.janitor()
    janitor.sweep()
    assert janitor.next_sweep_s() == 0.5
    janitor.sweep()
    assert janitor.next_sweep_s() == 2


def test_a_sweep_that_has_not_reached_the_server_is_soon_followed_by_another(store, proxy, proxied_line):
    janitor = store.janitor(line=proxied_line)
    janitor.sweep()
    assert janitor.next_sweep_s() == 2

    proxy.refuse()
    proxy.reset()
    with pytest.raises(StoreUnavailable):
        janitor.sweep()
    assert janitor.next_sweep_s() == 0.5


def test_pauses_and_rests_are_short_where_another_server_can_take_over(store):
    address = RedisAddress.parse(f"{store.url};redis://127.0.0.1:1/0", {})
    with closing(SharedRedisConnection(address)) as line:
        janitor = store.janitor(line=line)
        store.owner("me", ended_s=-1000)
        janitor.sweep(is_idle=True)

    assert janitor.next_sweep_s() == 0.5
    assert 0 < janitor._rest_until < time.monotonic() + 1


@pytest.mark.parametrize("is_new", [True, False])
def test_no_lease_ends_after_a_time_without_sweeps_unless_the_process_is_new(store, is_new):
    janitor = store.janitor(lease_s=1000)
    if not is_new:
        janitor.sweep()
    store.client.delete("celeriac:1:swept")  # it expires during an outage
    store.owner("silent", ["a"])
    assert janitor.sweep() == (1 if is_new else 0)


def test_half_a_lease_without_sweeps_is_an_outage_after_which_owners_have_one_lease_to_renew(store):
    janitor = store.janitor(lease_s=1000)
    janitor.sweep()
    assert 400 < store.client.ttl("celeriac:1:swept") <= 500

    store.client.delete("celeriac:1:swept")
    store.owner("silent", ["a"])
    assert janitor.sweep() == 0
    assert 900 < store.client.ttl("celeriac:1:grace") <= 1000

    store.client.delete("celeriac:1:grace")
    assert janitor.sweep() == 1


def test_a_short_lease_does_not_make_every_pause_an_outage(store, monkeypatch):
    monkeypatch.setattr(sweep, "_OUTAGE_MIN_S", 600)
    store.janitor(lease_s=0.2).sweep()
    assert store.client.ttl("celeriac:1:swept") > 100


def test_a_consumer_without_a_node_sweeps_only_when_its_interval_has_passed(store, monkeypatch):
    janitor = store.janitor()
    janitor.sweep()
    store.owner("dead", ["a"])

    monkeypatch.setattr(sweep, "_SWEEP_IN_TAKE_EACH_S", 600)
    assert janitor.sweep_if_due() == 0
    monkeypatch.setattr(sweep, "_SWEEP_IN_TAKE_EACH_S", -1)
    assert janitor.sweep_if_due() == 1


def test_a_waiting_take_recovers_the_claims_of_a_dead_owner_without_a_node(store, open_broker):
    broker = open_broker(lease_s=1000)
    store.owner("dead", ["a"])
    assert [each.message.id for each in broker.take(["q"], 1, 30.0)] == ["a"]


def test_a_take_that_does_not_wait_recovers_the_claims_of_its_own_expired_lease(store, open_broker):
    broker = open_broker(lease_s=1000)
    store.push("a")
    assert broker.take(["q"], 1, 0.0)
    (owner,) = store.client.zrange(store.keys.leases, 0, -1)
    store.client.zadd(store.keys.leases, {owner: time.time() - 1})

    (again,) = eventually(lambda: broker.take(["q"], 1, 0.0))
    assert (again.message.id, again.redelivered) == ("a", True)


def test_dead_letters_are_checked_rarely_unless_the_last_check_has_removed_some(store, monkeypatch):
    monkeypatch.setattr(sweep, "_DEAD_LETTERS_EACH_S", time.monotonic() / 2)  # the first check is due, and no other
    janitor = store.janitor(dead_expires_s=-1)
    for name in ("first", "second"):
        store.celery_claim(name, 4000, exchange="gone")
        janitor.sweep()
        assert not store.admin.dead(None, 10)

    janitor.sweep()
    store.celery_claim("third", 4000, exchange="gone")
    janitor.sweep()
    assert len(store.admin.dead(None, 10)) == 1


# ---------------------------------------------------------------- how much a sweep does


@pytest.mark.parametrize("claimed_by", ["Celeriac", "Celery"])
def test_a_sweep_stops_after_its_batches_and_the_next_one_goes_on(store, monkeypatch, claimed_by):
    monkeypatch.setattr(sweep, "_RETURN_MAX", 1)
    monkeypatch.setattr(overdue, "_CLAIMS_PER_BATCH", 1)
    names = [f"m{number}" for number in range(10)]
    if claimed_by == "Celeriac":
        store.owner("dead", names)
    else:
        for name in names:
            store.celery_claim(name, 4000)

    janitor = store.janitor()
    assert [janitor.sweep(), janitor.sweep()] == [8, 2]


def test_a_sweep_that_has_used_up_its_time_leaves_the_work_to_the_next(store, monkeypatch):
    store.owner("dead", ["a"])
    janitor = store.janitor()

    monkeypatch.setattr(sweep, "_SWEEP_S_MAX", -1)
    assert janitor.sweep() == 0
    monkeypatch.setattr(sweep, "_SWEEP_S_MAX", 600)
    assert janitor.sweep() == 1


def test_a_sweep_removes_a_limited_number_of_reply_lists(store):
    store.client.zadd(store.keys.replies, {f"gone {number}": 1.0 for number in range(250)})
    store.janitor().sweep()
    assert store.client.zcard(store.keys.replies) == 50


def test_a_sweep_checks_a_limited_number_of_lanes_and_the_next_one_goes_on(store, open_broker):
    open_broker().publish([Message(f"m{n}", "t", "q", b"{}", b"[]", lane=f"l{n}", ordered=True) for n in range(250)])
    lanes = store.keys.lanes("q")
    store.client.delete(lanes.ready)  # every lane has lost its message, so each one that is checked is removed

    janitor = store.janitor()
    for left in (150, 50, 0):
        janitor.sweep()
        assert store.client.zcard(lanes.entries) == left


def test_a_part_of_a_sweep_that_fails_does_not_stop_the_others(store):
    store.celery_claim("a", 4000)
    store.client.set("unacked", "no hash")
    store.client.zadd(store.keys.replies, {"gone": 1.0})
    store.janitor().sweep()
    assert not store.client.exists(store.keys.replies)


# ---------------------------------------------------------------- what dead owners had


def test_claims_of_a_dead_owner_return_oldest_first_and_ahead_of_the_backlog(store):
    store.push("waiting")
    store.owner("dead", ["a", "b", "c"])
    assert store.janitor().sweep() == 3
    assert store.ids() == ["a", "b", "c", "waiting"]
    assert store.client.hlen("unacked") == store.client.zcard("unacked_index") == 0
    assert store.marks()[:3] == [("a", 1, 0), ("b", 1, 0), ("c", 1, 0)]


def test_an_owner_that_lives_keeps_its_claims(store):
    store.owner("alive", ["a"], ended_s=-60)
    assert store.janitor().sweep() == 0
    assert store.client.hlen("unacked") == 1


@pytest.mark.never_rerun
def test_only_the_running_claims_of_a_dead_owner_count_a_crash(store):
    store.owner("dead", ["ran", "waited"], running=[1])
    store.janitor().sweep()
    assert sorted(store.marks()) == [("ran", 1, 1), ("waited", 1, 0)]


@pytest.mark.never_rerun
def test_after_the_second_crash_a_message_pauses_for_a_moment(store):
    store.push("a")
    raw = store.client.rpop("q").replace(b"[1, null, 0, 0, 0]", b"[1, null, 1, 1, 0]")
    store.owner("dead", ["x"], running=[1])
    store.client.hset("unacked", claim_tag("dead", 1, 0, "q"), b"[" + raw + b',"","q"]')
    store.janitor().sweep()
    (later,) = store.admin.peek("q", 10, "delayed")
    assert (later.message.id, later.crashes, later.attempt) == ("a", 2, 2)


@pytest.mark.parametrize(("crashes", "is_delayed"), [(1, False), (2, True), (3, False)])
def test_only_the_second_crash_delays_a_message(store, monkeypatch, crashes, is_delayed):
    monkeypatch.setattr(sweep, "_PAUSE_AFTER_CRASH_S", 600)
    raw = store.envelope("a").replace(b"[1, null, 0, 0, 0]", b"[1, null, %d, %d, 0]" % (crashes - 1, crashes - 1))
    store.owner("dead", ["x"], running=[1])
    store.client.hset("unacked", claim_tag("dead", 1, 0, "q"), b"[" + raw + b',"","q"]')
    store.janitor().sweep()

    (view,) = store.admin.peek("q", 10)
    assert (view.crashes, view.state) == (crashes, "delayed" if is_delayed else "ready")


def test_inbox_messages_of_a_dead_owner_return_uncounted_behind_its_claims(store):
    store.push("waiting")
    store.owner("dead", ["claimed"], inbox=["given first", "given next"])
    assert store.janitor().sweep() == 3
    assert store.marks() == [("claimed", 1, 0), ("given first", 0, 0), ("given next", 0, 0), ("waiting", 0, 0)]


def test_a_message_that_reaches_the_inbox_of_a_swept_owner_is_recovered(store):
    # The server serves a waiting connection until it notices that its machine is gone.
    janitor = store.janitor()
    store.owner("dead", ["a"])
    janitor.sweep()
    store.client.lpush(store.keys.inbox("dead", 0, "q"), store.envelope("late"))
    assert janitor.sweep() == 1
    assert store.ids() == ["late", "a"]


def test_the_inboxes_of_a_dead_owner_are_checked_by_many_later_sweeps(store):
    store.owner("dead")
    janitor = store.janitor()
    for _ in range(5):
        janitor.sweep()
    store.client.lpush(store.keys.inbox("dead", 0, "q"), store.envelope("late"))
    assert janitor.sweep() == 1


def test_nothing_is_left_of_a_dead_owner_in_the_end(store, monkeypatch):
    monkeypatch.setattr(sweep, "_INBOX_FOR_S", 0.0)
    janitor = store.janitor()
    store.owner("dead", ["a"], inbox=["b"])
    janitor.sweep()
    janitor.sweep()
    left = {key.decode() for key in store.client.scan_iter()}
    assert left == {"q", store.keys.janitor, "celeriac:1:swept"}


def test_many_claims_come_back_in_batches_and_in_order(store, monkeypatch):
    monkeypatch.setattr(sweep, "_RETURN_MAX", 7)
    names = [f"m{number:02}" for number in range(30)]
    store.owner("dead", names)
    assert store.janitor().sweep() == 30
    assert store.ids() == names


def test_names_of_queues_may_hold_what_separates_other_names(store):
    queue = 'a:b, "c" \\d/é'
    store.owner("dead", [])
    tag = claim_tag("dead", 1, 3, queue)
    # As scripts write it: a slash is escaped.
    ending = (',"",' + json.dumps(queue, ensure_ascii=False).replace("/", "\\/") + "]").encode()
    store.client.hset("unacked", tag, b"[" + store.envelope("a", queue) + ending)
    store.client.zadd("unacked_index", {tag: time.time() + AHEAD_S})
    assert [each.message.id for each in store.admin.peek(queue, 9, "claimed")] == ["a"]
    assert store.janitor().sweep() == 1
    assert store.ids(queue, 3) == ["a"]


@pytest.mark.never_rerun
def test_claims_of_celery_are_left_alone_when_an_owner_dies(store):
    store.celery_claim("theirs", 10)
    store.owner("dead", ["ours"])
    assert store.janitor().sweep() == 1
    assert store.client.hkeys("unacked") == [b"tag-of-theirs"]


def test_a_server_that_is_full_lets_the_janitor_work(store):
    store.owner("dead", ["a", "b"])
    store.celery_claim("c", 4000)
    store.set_aside("due", time.time() - 1)
    store.client.config_set("maxmemory", "100kb")
    try:
        with pytest.raises(OutOfMemoryError):
            store.client.set("more", "x")
        assert store.janitor().sweep() == 3
    finally:
        store.client.config_set("maxmemory", "0")
    assert sorted(store.ids()) == ["a", "b", "c", "due"]


# ---------------------------------------------------------------- what is due


def test_due_messages_move_to_the_front_of_their_list_and_later_ones_stay_deferred(store):
    store.push("waiting")
    now = time.time()
    for name, at in {"second": now - 1, "first": now - 2, "later": now + 3600}.items():
        store.set_aside(name, at)
    store.set_aside("low", now - 1, level=6)
    assert store.janitor().sweep() == 0, "nothing came back: it was never away"
    assert store.ids() == ["first", "second", "waiting"]
    assert store.ids(level=6) == ["low"]
    assert [each.message.id for each in store.admin.peek("q", 10, "delayed")] == ["later"]


def test_a_sweep_reads_only_queues_with_due_messages(store):
    janitor = store.janitor()

    def range_reads() -> int:
        janitor.sweep()
        store.client.config_resetstat()
        janitor.sweep()
        return store.client.info("commandstats")["cmdstat_zrange"]["calls"]

    without_queues = range_reads()
    for number in range(50):
        store.client.sadd(store.keys.queues, f"q{number}")
    store.set_aside("far", time.time() + 3600, "far")
    assert range_reads() == without_queues


def test_a_purged_queue_is_removed_from_the_due_index(store):
    store.set_aside("a", time.time() - 1)
    store.admin.purge("q")
    store.janitor().sweep()
    assert not store.client.exists(f"{store.keys.own_prefix}next-due")


def test_a_flood_of_due_messages_is_made_ready_in_batches(store, monkeypatch):
    monkeypatch.setattr(sweep, "_PROMOTE_MAX", 7)
    for number in range(10):
        store.set_aside(f"m{number}", time.time() - 100 + number)
    janitor = store.janitor()
    janitor.sweep()
    assert store.ids() == [f"m{number}" for number in range(7)]
    janitor.sweep()
    assert len(store.ids()) == 10


# ---------------------------------------------------------------- what Celery's workers held for too long


def test_celery_claims_past_the_visibility_timeout_are_restored_as_celery_does(store):
    store.push("waiting")
    for number, name in enumerate(["a", "b"]):
        store.celery_claim(name, 3700 - number)
    store.celery_claim("fresh", 3500)
    assert store.janitor().sweep() == 2
    assert store.ids() == ["a", "b", "waiting"]
    raw = json.loads(store.client.lindex("q", -1))
    assert raw["headers"] == {"lang": "py", "task": "t", "id": "a", "redelivered": True}
    assert raw["properties"]["delivery_info"] == {"exchange": "", "routing_key": "q", "redelivered": True}
    assert raw["properties"]["delivery_tag"] == "tag-of-a"
    assert store.client.hkeys("unacked") == [b"tag-of-fresh"]
    assert not store.client.exists("unacked_mutex"), "the lock is free again"


def test_nothing_is_restored_while_another_process_holds_celerys_mutex(store):
    store.celery_claim("a", 4000)
    store.client.set("unacked_mutex", "a worker of Celery", px=300_000)
    assert store.janitor().sweep() == 0
    assert store.client.get("unacked_mutex") == b"a worker of Celery"
    assert store.client.hkeys("unacked") == [b"tag-of-a"]


@pytest.mark.parametrize("meanwhile", ["the mutex is lost", "it is acknowledged", "it is claimed again"])
def test_an_overdue_claim_is_not_restored_after_a_change_since_its_listing(store, proxy, proxied_line, meanwhile):
    restorer = Restorer(proxied_line, store.keys, 3600.0)
    restorer.restore(time.monotonic() + 60)  # connects, and loads the script that lists claims
    store.celery_claim("a", 4000)

    proxy.stall("to_client")
    with ThreadPoolExecutor(1) as thread:
        restored = thread.submit(restorer.restore, time.monotonic() + 60)
        eventually(lambda: store.client.exists("unacked_mutex"))
        if meanwhile == "the mutex is lost":
            store.client.set("unacked_mutex", "a worker of Celery")
        elif meanwhile == "it is acknowledged":
            store.client.delete("unacked", "unacked_index")
        else:
            store.celery_claim("a", 0)
        proxy.heal()
        assert restored.result() == 0
    assert store.ids() == []


def test_a_restored_message_goes_to_the_list_of_its_priority(store):
    for number, name in enumerate(["zero", "one", "two", "three", "four"]):
        store.celery_claim(name, 4000 - number, priority=[0, 4, 9, 17, None][number])
    store.janitor().sweep()
    assert [store.ids(level=level) for level in (0, 3, 6, 9)] == [["zero", "four"], ["one"], [], ["two", "three"]]


def test_a_restored_message_of_an_exchange_goes_where_the_bindings_say(store):
    for exchange, bound in {
        "direct": [("k", "", "for-k"), ("other", "", "no")],
        "topic": [("orders.#", r"^orders\..*?$", "orders"), ("x.*", r"^x\.[^\.]+$", "no")],
    }.items():
        store.client.sadd(f"_kombu.binding.{exchange}", *[SEP.join(each) for each in bound])
    store.celery_claim("a", 4000, exchange="direct", key="k")
    store.celery_claim("b", 4000, exchange="topic", key="orders.new")
    assert store.janitor().sweep() == 2
    assert (store.ids("for-k"), store.ids("orders"), store.ids("no")) == (["a"], ["b"], [])


@pytest.mark.never_rerun
def test_a_restored_message_that_is_bound_nowhere_is_a_dead_letter_and_not_lost(store):
    store.celery_claim("a", 4000, exchange="gone", key="k")
    store.janitor().sweep()
    (letter,) = store.admin.dead(None, 10)
    assert (letter.message.id, letter.message.queue) == ("a", "k")
    assert "gone" in letter.reason
    assert store.admin.revive(["a"]) == 1
    assert store.ids("k") == ["a"]


def test_a_malformed_unacked_entry_becomes_a_dead_letter_and_the_sweep_continues(store):
    for number, value in enumerate([b"\xff\xfe", b"[1, 2]", b'["x", "", "q"]', b'[{"headers": 1}, "", "q"]', b"{}"]):
        store.client.hset("unacked", f"bad{number}", value)
        store.client.zadd("unacked_index", {f"bad{number}": 1.0})
    store.client.zadd("unacked_index", {"without a value": 1.0})
    store.celery_claim("good", 4000)
    assert store.janitor().sweep() == 6
    assert store.ids() == ["good"]
    assert len(store.admin.dead(None, 10)) == 5
    assert store.client.zcard("unacked_index") == 0


def test_the_count_of_deliveries_of_a_message_of_ours_that_a_celery_worker_held_goes_on(store):
    envelope = json.loads(store.envelope("a"))
    store.client.hset("unacked", "theirs", json.dumps([envelope, "", "q"]))
    store.client.zadd("unacked_index", {"theirs": time.time() - 4000})
    store.janitor().sweep()
    assert store.marks() == [("a", 1, 0)]


def test_claims_of_an_owner_that_lives_are_never_restored_however_short_the_timeout(store):
    store.owner("alive", ["a"], ended_s=-60)
    store.client.zadd("unacked_index", {claim_tag("alive", 1, 0, "q"): time.time() - 100})
    assert store.janitor(visibility_s=1.0).sweep() == 0
    assert store.client.hlen("unacked") == 1


def test_claims_of_an_unregistered_owner_are_restored_after_the_visibility_timeout(store):
    store.owner("lost", ["a"])
    store.client.zrem(store.keys.leases, "lost")
    store.client.zadd("unacked_index", {claim_tag("lost", 1, 0, "q"): time.time() - 4000})
    assert store.janitor().sweep() == 1
    assert store.ids() == ["a"]


def test_a_restore_stops_at_its_deadline_and_continues_in_the_next_call(store):
    for name in ("a", "b", "c"):
        store.celery_claim(name, 4000)
    restorer = Restorer(store.line, store.keys, 3600.0)
    assert restorer.restore(time.monotonic()) == 1
    assert restorer.restore(time.monotonic() + 60) == 2


# ---------------------------------------------------------------- what is over


def test_dead_letters_are_kept_for_their_time_and_no_longer(store):
    store.celery_claim("old", 4000, exchange="gone")
    janitor = store.janitor(dead_expires_s=1000)
    janitor.sweep()
    assert len(store.admin.dead(None, 10)) == 1
    letters = RedisDeadLetters(store.line, store.keys)
    assert letters.remove_expired(1000) == 0
    assert letters.remove_expired(-1) == 1
    assert not store.admin.dead(None, 10)
    assert not [
        key for key in store.client.scan_iter() if b"dead-letters" in key and not key.endswith(b"dead-letters:sequence")
    ]


def places_of(store):
    """Each place of the store, with a message put there by itself."""
    return {
        "a list": lambda: store.push("a"),
        "a list of low priority": lambda: store.push("a", priority="low"),
        "behind many others": lambda: ([store.push(f"m{number}") for number in range(600)], store.push("a")),
        "set aside for later": lambda: store.set_aside("a", time.time() + 3600),
        "claimed by one of ours": lambda: store.owner("alive", ["a"], ended_s=-60),
        "claimed by a Celery worker": lambda: store.celery_claim("a", 5),
        "among the letters": lambda: (
            store.celery_claim("a", 4000, exchange="gone"),
            store.janitor("another").sweep(),
            store.client.delete(store.keys.janitor),
        ),
    }


@pytest.mark.parametrize("place", list(places_of(None)))
def test_a_cancellation_is_kept_while_its_message_exists(store, place):
    places_of(store)[place]()
    store.admin.cancel(["a", "absent"], 0.0)
    janitor = store.janitor()
    for _ in range(3):
        janitor.sweep()
    assert store.client.zrange(store.keys.cancelled, 0, -1) == [b"a"]


def test_a_cancellation_is_removed_when_its_message_is_gone(store):
    store.push("a")
    store.admin.cancel(["a"], 0.0)
    store.client.delete("q")
    store.janitor().sweep()
    assert not store.client.exists(store.keys.cancelled)


def test_a_long_cancellation_is_not_shortened_by_a_later_one(store):
    store.admin.cancel(["a"], 1000)
    store.admin.cancel(["a"], 0)
    store.janitor().sweep()
    assert store.client.zscore(store.keys.cancelled, "a") > time.time() + 900


def test_cancellations_are_checked_against_a_long_queue_over_several_sweeps(store):
    with store.client.pipeline() as pipe:
        pipe.sadd(store.keys.queues, "q")
        for number in range(5000):
            pipe.lpush("q", store.envelope(f"m{number}"))
        pipe.execute()
    store.admin.cancel(["m0", "absent"], 0.0)
    janitor = store.janitor()
    janitor.sweep()
    assert store.client.zcard(store.keys.cancelled) == 2, "not all has been looked at"
    for _ in range(5):
        janitor.sweep()
    assert store.client.zrange(store.keys.cancelled, 0, -1) == [b"m0"]


def test_reply_lists_whose_asker_is_gone_are_removed_with_their_bindings(store):
    exchange = "reply.celery.pidbox"
    for oid, seconds in {"gone": -5, "waits": 60}.items():
        queue = f"{oid}.{exchange}"
        member = f"{oid}{SEP}{SEP}{queue}"
        store.client.sadd(f"_kombu.binding.{exchange}", member)
        store.client.lpush(queue, "a reply")
        store.client.lpush(f"{queue}{SEP}3", "another one")
        told = json.dumps([queue, f"_kombu.binding.{exchange}", member])
        store.client.zadd(store.keys.replies, {told: time.time() + seconds})
    store.client.zadd(store.keys.replies, {"no JSON": 1.0})
    store.janitor().sweep()
    left = {key.decode() for key in store.client.scan_iter() if b"pidbox" in key and not key.startswith(b"_")}
    assert left == {f"waits.{exchange}", f"waits.{exchange}{SEP}3"}
    assert store.client.smembers(f"_kombu.binding.{exchange}") == {f"waits{SEP}{SEP}waits.{exchange}".encode()}
    assert store.client.zcard(store.keys.replies) == 1
