"""What strangers and careless operators write into a Redis server costs nobody else a message, and nobody their life."""

from __future__ import annotations

import contextlib
import json
import time

import pytest

from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected, ImproperlyConfigured, OperationalError
from celeriac._core.model.message import Ack, Bury, ClaimRequest, Message, Requeue, Settlement
from celeriac._core.model.workflows.chords import HeaderResult
from celeriac._core.wire.envelope import encode_envelope
from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.redis import diagnostics
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.adapters.redis.broker import RedisBroker
from support.brokers import opened
from support.mutations import unreadable_envelope

pytestmark = pytest.mark.slow

OURS = "celeriac:1:"
QUEUES = ("q", "other")
MARKS = [
    b'{"celeriac": [1, 1e999, 0, 0, 0], ',
    b'{"celeriac": [1, nan, 0, 0, 0], ',
    b'{"celeriac": [1, null, 18446744073709551615, 99999999999999999999, 7], ',
    b'{"celeriac": [1, 1e999, -5, 99999999999999999999, 7], ',
    b'{"celeriac": [1, %d, 0, 0, 0], ' % 10**400,
    b'{"celeriac": [1, 0x10, 1, 1, 1], ',
    b'{"celeriac": [1, null, 0, 0, 0], ' * 3,
]


@pytest.fixture
def client(redis_server, redis_url):
    with redis_server.client() as made:
        yield made


@pytest.fixture
def broker(open_broker):
    return open_broker(lease_s=30.0)


def message(name, queue="q", **fields):
    return Message(name, "t", queue, b"{}", b"[]", **fields)


def envelope(name, queue="q", **fields):
    return encode_envelope(message(name, queue, **fields), tag=f"tag-of-{name}")


def all_of(broker, queues=QUEUES, tries=20):
    """The ids of all that can be had, each acknowledged."""
    got = []
    for _ in range(tries):
        taken = broker.take(queues, 100, 0.0)
        broker.settle([Settlement(each.receipt, Ack()) for each in taken])
        got += [each.message.id for each in taken]
        if not taken:
            break
    return got


# ---------------------------------------------------------------- keys that are something else


def test_a_queue_key_of_the_wrong_type_does_not_block_other_queues(broker, client):
    client.set("other", "x")
    broker.publish([message(f"m{number}") for number in range(10)])
    got = []
    for _ in range(10):
        got += [each.message.id for each in broker.take(QUEUES, 1, 0.0)]
    assert got == [f"m{number}" for number in range(10)]
    assert client.hlen("unacked") == 10


def test_a_batch_stores_nothing_if_one_queue_key_has_the_wrong_type(broker, client):
    client.set("other", "x")
    broker.publish([message("before")])
    with pytest.raises(BrokerRejected):
        broker.publish([message("a"), message("b", "other"), message("c"), message("d", "third")])
    assert [each.message.id for each in broker.admin.peek("q", 10)] == ["before"]
    assert not client.exists("third")


def test_a_message_whose_queue_could_not_be_declared_does_not_stay(broker, client):
    client.execute_command("ACL", "SETUSER", "default", "-sadd")
    try:
        with pytest.raises(BrokerMisconfigured):
            broker.publish([message("a", "new")])
    finally:
        client.execute_command("ACL", "SETUSER", "default", "+sadd")
    assert not client.exists("new")


def test_waiting_on_a_queue_key_of_the_wrong_type_neither_raises_nor_spins(broker, client):
    client.set("other", "x")
    began = time.process_time()
    assert not broker.take(QUEUES, 1, 1.5)
    assert time.process_time() - began < 0.5, "it went round and round"
    broker.publish([message("m")])
    assert [each.message.id for each in broker.take(QUEUES, 1, 5.0)] == ["m"]


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    "key", ["unacked", "unacked_index", "leases", "due:q", "next-due", "queues", "paused", "cancelled", "due-sequence"]
)
def test_an_internal_key_of_the_wrong_type_loses_no_message(broker, client, key):
    name = key if key.startswith("unacked") else OURS + key
    broker.publish([message(f"m{number}") for number in range(4)])
    broker.publish([message("late", eta_at=time.time() + 0.3)])
    client.delete(name)
    client.set(name, "x")
    got = []
    for _ in range(6):
        try:
            got += [each.message.id for each in broker.take(QUEUES, 1, 0.0)]
        except OperationalError:
            continue
    if client.type(name) == b"string":
        client.delete(name)
    time.sleep(0.4)
    got += [each.message.id for each in broker.take(QUEUES, 100, 1.0)]
    held = [json.loads(value)[0]["properties"]["correlation_id"] for value in client.hvals("unacked")]
    expected = {f"m{number}" for number in range(4)} | {"late"}
    assert set(held) | set(got) == expected
    assert len(got) == len(set(got)), "one was given twice"


def test_groups_leave_out_the_dead_letters_that_the_server_has_evicted(broker, client):
    for name in ("evicted", "kept"):
        client.delete(OURS + "dead-letters")
        broker.publish([message(name)])
        broker.settle([Settlement(broker.take(["q"], 1, 0.0)[0].receipt, Bury("why"))])
    assert [(group.example_id, group.count) for group in broker.failures.groups()] == [("kept", 1)]


def test_a_requeued_message_is_deferred_while_its_queue_key_has_the_wrong_type(broker, client):
    broker.publish([message("m")])
    (taken,) = broker.take(["q"], 1, 0.0)
    client.set("q", "x")
    broker.settle([Settlement(taken.receipt, Requeue())])
    assert (client.hlen("unacked"), client.zcard(OURS + "due:q")) == (0, 1)
    client.delete("q")
    (member,) = client.zrange(OURS + "due:q", 0, -1)
    client.zadd(OURS + "due:q", {member: 1.0})
    assert all_of(broker) == ["m"]


def test_a_follow_up_to_a_queue_key_of_the_wrong_type_rejects_the_whole_settlement(broker, client):
    client.set("other", "x")
    broker.publish([message("m")])
    (taken,) = broker.take(["q"], 1, 0.0)
    with pytest.raises(BrokerRejected):
        broker.settle([Settlement(taken.receipt, Ack(), (), (message("next", "other"),))], ClaimRequest(["q"], 1))
    assert (client.hlen("unacked"), client.zcard("unacked_index")) == (1, 1)
    client.delete("other")
    assert broker.settle([Settlement(taken.receipt, Ack(), (), (message("next", "other"),))]).stale == ()
    assert all_of(broker) == ["next"]


@pytest.mark.never_rerun
@pytest.mark.parametrize("name", ["other", "due:other"])
def test_a_key_of_the_wrong_type_is_logged_once_by_name(broker, client, caplog, monkeypatch, name):
    monkeypatch.setattr(diagnostics, "_logged_at", {})
    name = OURS + name if ":" in name else name
    client.set(name, "x")
    broker.publish([message(f"m{number}") for number in range(3)])
    for _ in range(3):
        assert len(broker.take(QUEUES, 1, 0.0)) == 1
        broker.sweep()
    (said,) = [record for record in caplog.records if record.name == "celeriac.redis"]
    assert repr(name) in said.getMessage()
    assert "rename or delete it" in said.getMessage()


def test_a_queue_denied_by_the_acl_does_not_block_other_queues(make_redis, caplog, monkeypatch):
    monkeypatch.setattr(diagnostics, "_logged_at", {})
    rules = "on >secret ~q* ~celeriac:* ~unacked* ~_kombu* &* +@all"
    server = make_redis(users={"admin": "on >secret ~* &* +@all", "shop": rules})
    broker = RedisBroker(f"redis://shop:secret@127.0.0.1:{server.port}/0", {"lease_s": 30.0})
    broker.open()
    try:
        broker.publish([message(f"m{number}") for number in range(3)])
        got = [broker.take(QUEUES, 1, 0.0)[0].message.id for _ in range(3)]
    finally:
        broker.close()
    assert got == ["m0", "m1", "m2"]
    told = {record.getMessage() for record in caplog.records if record.name == "celeriac.redis"}
    assert told
    assert all("refused access to the key 'other" in text for text in told), told


def test_the_error_for_a_follow_up_names_the_queue_key_of_the_wrong_type(broker, client):
    client.set("other", "x")
    broker.publish([message("m")])
    (taken,) = broker.take(["q"], 1, 0.0)
    with pytest.raises(BrokerRejected, match='"other" is no list'):
        broker.settle([Settlement(taken.receipt, Ack(), (), (message("next", "other"),))], None)


@pytest.mark.parametrize("key", ["unacked", "unacked_index"])
def test_an_unacked_key_of_the_wrong_type_is_named_and_nothing_is_partly_settled(broker, client, key):
    broker.publish([message("a"), message("b")])
    (taken,) = broker.take(["q"], 1, 0.0)
    kept = client.dump(key)
    client.delete(key)
    client.set(key, "x")
    before = {name: client.dump(name) for name in ("unacked", "unacked_index", "q")}
    with pytest.raises(BrokerRejected, match=f'"{key}" is no '):
        broker.settle([Settlement(taken.receipt, Ack())], ClaimRequest(["q"], 1))
    assert {name: client.dump(name) for name in ("unacked", "unacked_index", "q")} == before
    client.restore(key, 0, kept, replace=True)
    settled = broker.settle([Settlement(taken.receipt, Ack())], ClaimRequest(["q"], 1))
    assert (settled.stale, [each.message.id for each in settled.deliveries]) == ((), ["b"])


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    "key",
    [
        "dead-letters:sequence",
        "dead-letters",
        "dead-letters:ids",
        "dead-letters-of:a",
        "dead:q",
        "queues",
        "due:q",
        "next-due",
        "polled-lists",
    ],
)
def test_buried_and_requeued_messages_survive_an_internal_key_of_the_wrong_type(broker, client, key):
    broker.publish([message("a"), message("a"), message("later"), message("back")])
    taken = broker.take(["q"], 4, 0.0)
    client.set(OURS + key, "x")
    verdicts = [Bury("why"), Bury("why"), Requeue(60.0), Requeue()]
    broker.settle([Settlement(each.receipt, verdict) for each, verdict in zip(taken, verdicts, strict=True)])
    assert client.hlen("unacked") == 0
    assert [each.message.id for each in broker.admin.dead("q", 10)] == ["a", "a"]
    assert [each.message.id for each in broker.admin.peek("q", 10, "delayed")] == ["later"]
    assert all_of(broker) == ["back"]
    assert broker.admin.revive(["a"]) == 2
    assert all_of(broker) == ["a", "a"]


@pytest.mark.parametrize(
    "key", ["replies", "dead-owners", "cancelled", "next-due", "janitor", "queues", "due:q", "dead-letters"]
)
def test_an_internal_key_of_the_wrong_type_does_not_stop_a_sweep(broker, client, key):
    tag = "celeriac:dead:1:0:q"
    client.hset("unacked", tag, b"[" + envelope("m") + b',"","q"]')
    client.zadd("unacked_index", {tag: time.time() + 300})
    client.zadd(OURS + "leases", {"dead": time.time() - 1})
    client.hset(OURS + "dead-letters", "0000000000000001", "no letter")
    client.zadd(OURS + "dead:q", {"0000000000000001": 1.0})
    client.delete(OURS + key)
    client.set(OURS + key, "x")
    broker.sweep()
    assert all_of(broker) == ["m"]


def test_claims_of_a_dead_owner_are_recovered_although_its_key_has_the_wrong_type(broker, client):
    tag = "celeriac:dead:1:0:q"
    client.hset("unacked", tag, b"[" + envelope("m") + b',"","q"]')
    client.zadd("unacked_index", {tag: time.time() + 300})
    client.zadd(OURS + "leases", {"dead": time.time() - 1})
    client.set(OURS + "owner:dead", "x")
    broker.sweep()
    assert all_of(broker) == ["m"]


def test_inbox_messages_of_a_dead_owner_are_deferred_while_their_queue_key_has_the_wrong_type(broker, client):
    client.set("other", "x")
    client.hset(OURS + "owner:dead", "inbox:0:other", 1)
    client.lpush(OURS + "inbox:dead:0:other", envelope("m", queue="other"))
    client.zadd(OURS + "leases", {"dead": time.time() - 1})
    broker.sweep()
    assert (client.exists(OURS + "inbox:dead:0:other"), client.zcard(OURS + "due:other")) == (0, 1)


# ---------------------------------------------------------------- forged messages and markers


@pytest.mark.parametrize("mark", MARKS)
def test_a_forged_marker_neither_hides_a_message_nor_spoils_it(broker, client, mark):
    client.lpush("q", mark + envelope("forged").split(b"], ", 1)[1])
    broker.publish([message("good")])
    for _ in range(3):
        taken = broker.take(["q"], 10, 0.0)
        assert len(taken) == 2
        assert all(each.receipt.attempt < 2**32 and each.crashes < 2**32 for each in taken)
        broker.settle([Settlement(each.receipt, Requeue()) for each in taken])
    (depth,) = [each for each in broker.admin.depth() if each.queue == "q"]
    assert (depth.ready, depth.delayed) == (2, 0)


def test_one_claim_examines_a_bounded_number_of_messages(broker, client):
    late = envelope("late", eta_at=time.time() + 3600)
    for _ in range(5):
        client.lpush("q", *[late] * 1000)
    assert not broker.take(["q"], 10, 0.0)
    assert 0 < client.zcard(OURS + "due:q") < 5000
    broker.publish([message("good")])
    assert all_of(broker, tries=1) in ([], ["good"])
    for _ in range(5):
        if "good" in [each.message.id for each in broker.take(["q"], 10, 0.0)]:
            break
    else:
        pytest.fail("what stands behind messages for later is not reached")
    assert client.zcard(OURS + "due:q") == 5000


def test_many_dead_letters_of_one_id_are_each_buried_dropped_and_revived(broker, client):
    client.lpush("q", *[unreadable_envelope(envelope("m"))] * 700)
    while taken := broker.take(["q"], 100, 0.0):
        broker.settle([Settlement(each.receipt, Bury("no message")) for each in taken])
    (task_id,) = {each.message.id for each in broker.admin.dead("q", 1000)}
    assert client.strlen(OURS + "dead-letters:sequence")
    assert client.hget(OURS + "dead-letters:ids", task_id) == b""
    assert broker.admin.revive([task_id]) == 700
    assert client.keys(OURS + "dead-letters*") == [b"celeriac:1:dead-letters:sequence"]
    assert len(broker.take(["q"], 1000, 0.0)) == 700


# ---------------------------------------------------------------- forged entries of what waits and what is held


def test_forged_due_messages_cost_the_others_nothing(broker, client):
    broker.publish([message("late", eta_at=time.time() + 0.2)])
    forged = {"x": 1, "zz 0 y": 1, "0 99999999999999999999 z": 1, "": 1, "\0": 1, "forever": float("inf")}
    client.zadd(OURS + "due:q", forged)
    time.sleep(0.25)
    got = all_of(broker)
    assert "late" in got
    assert len(got) == 6, "what has no form is delivered, to be found no message"


def test_forged_claims_do_not_prevent_recovery_of_a_dead_owners_claims(broker, client):
    for owner in ("dead", "gone"):
        tag = f"celeriac:{owner}:1:0:q"
        client.hset("unacked", tag, b"[" + envelope(owner) + b',"","q"]')
        client.zadd("unacked_index", {tag: time.time() + 300, f"celeriac:{owner}:x": time.time() + 300})
        client.zadd(OURS + "leases", {owner: time.time() - 1})
    broker.sweep()
    assert sorted(all_of(broker)) == ["dead", "gone"]


def test_messages_with_an_unknown_priority_level_are_still_delivered(broker, client):
    for level, owner in ((7, "one"), (99, "two")):
        tag = f"celeriac:{owner}:1:{level}:q"
        client.hset("unacked", tag, b"[" + envelope(owner) + b',"","q"]')
        client.zadd("unacked_index", {tag: time.time() + 300})
        client.zadd(OURS + "leases", {owner: time.time() - 1})
    client.zadd(OURS + "due:q", {b"%016x 5 " % 1 + envelope("due"): 1.0})
    broker.sweep()
    assert sorted(all_of(broker)) == ["due", "one", "two"]


def test_forged_dead_letters_are_shown_and_go_when_they_are_old(redis_url, client):
    old = RedisBroker(redis_url, {"dead_expires_s": 1000.0})
    old.open()
    forged = {"0000000000000001": "no letter", "0000000000000002": "[]\n{}", "x": "{}\n", "y": "[1,2,3,4,5,6]\nx"}
    client.hset(OURS + "dead-letters", mapping=forged)
    client.zadd(OURS + "dead:q", dict.fromkeys([*forged, "nothing"], 1.0))
    client.sadd(OURS + "queues", "q")
    try:
        assert len(old.admin.dead("q", 10)) == 4
        old.sweep()
    finally:
        old.close()
    assert not client.exists(OURS + "dead-letters", OURS + "dead:q")


@pytest.mark.parametrize(
    "value",
    [
        b"garbage",
        b"\xff\xfe",
        b"[" * 100_000,
        b"[null,null,null]",
        b'[{"properties":5,"headers":5},"","q"]',
        b'[{"headers":{"id":"\\ud800"},"properties":{"delivery_info":{}}},"\\ud800","\\ud800"]',
        b'[{"headers":{"id":"i"},"properties":{"delivery_info":{},"priority":' + b"9" * 40 + b'}},"none","none"]',
    ],
)
def test_forged_unacked_entries_become_dead_letters_and_the_others_are_restored(broker, client, value):
    good = json.dumps([json.loads(envelope("good")), "", "q"])
    client.hset("unacked", mapping={"forged": value, "tag": good})
    client.zadd("unacked_index", {"forged": 1.0, "tag": 2.0})
    broker.sweep()
    assert all_of(broker) == ["good"]
    assert (client.hlen("unacked"), client.zcard("unacked_index")) == (0, 0)
    assert sum(each.dead for each in broker.admin.depth()) == 1


def test_a_celery_claim_stays_unacked_while_its_queue_key_has_the_wrong_type(broker, client):
    client.set("other", "x")
    client.hset("unacked", "tag", json.dumps([json.loads(envelope("m")), "", "other"]))
    client.zadd("unacked_index", {"tag": 1.0})
    broker.sweep()
    assert client.hlen("unacked") == 1


def test_forged_reply_lists_do_not_end_a_sweep(broker, client):
    client.zadd(OURS + "replies", {"[[1],2,3]": 0, '["a",{"x":1},[]]': 0, "x": 0, "[null,null,null]": 0, "[" * 5000: 0})
    broker.sweep()
    assert client.zcard(OURS + "replies") == 0


# ---------------------------------------------------------------- chords


@pytest.mark.parametrize("end", [".j", ".s", ".t", ".d", ".c", ""])
def test_a_header_result_is_rejected_without_changes_if_a_chord_key_has_the_wrong_type(redis_url, client, end):
    base = "celery-taskset-meta-g"
    for key, value in ((".s", "1"), (end, None)):
        client.delete(base + key)
        if value is not None:
            client.set(base + key, value)
        elif end == ".j":
            client.set(base + key, "x")
        else:
            client.hset(base + key, "x", "y")
    before = {key: client.dump(key) for key in client.scan_iter()}
    with opened(RedisBackend(redis_url, {})) as backend, pytest.raises(StoreRejected):
        backend.chords.add_result(HeaderResult("g", "i", 0, b"[]", None))
    assert {key: client.dump(key) for key in client.scan_iter()} == before


# ---------------------------------------------------------------- users who may less than they need


@pytest.mark.never_rerun
@pytest.mark.parametrize("command", ["zadd", "hset", "evalsha", "blmove"])
def test_a_temporarily_denied_command_loses_no_message(redis_url, client, command):
    made = RedisBroker(redis_url, {"lease_s": 30.0})
    made.open()
    got = []
    try:
        wakeup_fd = made.wakeups.listen(["q"])
        client.execute_command("ACL", "SETUSER", "default", f"-{command}")
        try:
            made.publish([message("m")])
            for _ in range(4):
                with contextlib.suppress(OperationalError, ImproperlyConfigured):
                    got += (
                        made.take(["q"], 1, 0.0) if made.wakeups.drain_wakeups() or made.wakeups.has_changed() else ()
                    )
                time.sleep(0.05)
        finally:
            client.execute_command("ACL", "SETUSER", "default", f"+{command}")
        for _ in range(100):
            if made.wakeups.drain_wakeups() or made.wakeups.has_changed():
                got += made.take(["q"], 1, 0.0)
            if got:
                break
            time.sleep(0.05)
        assert [each.message.id for each in got] == ["m"]
        assert wakeup_fd is not None
    finally:
        made.close()


def test_a_consumer_polls_when_blmove_is_denied(broker, client):
    client.execute_command("ACL", "SETUSER", "default", "-blmove")
    try:
        before = client.info()["total_commands_processed"]
        assert not broker.take(["q"], 1, 1.0)
        assert client.info()["total_commands_processed"] - before < 500, "it asked again and again"
        broker.publish([message("m")])
        assert [each.message.id for each in broker.take(["q"], 1, 5.0)] == ["m"]
    finally:
        client.execute_command("ACL", "SETUSER", "default", "+blmove")
