"""Results in Redis, as an outsider sees them, and waiting for them through what goes wrong."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import signal
import threading
import time

import msgspec
import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.model.message import Ack, Record, Settlement
from celeriac._core.wire.records import RecordHead, encode_state, encode_success
from celeriac._core.wire.serialization.serializers import serializer_named
from celeriac.adapters.redis import listener
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.serialization import register, unregister
from celeriac_conformance.proxy import FaultyProxy
from support.waiting import eventually

pytestmark = pytest.mark.slow

KEY = "celery-task-meta-"


def success(task_id, value=1, **head):
    return encode_success(RecordHead(task_id, **head), value, 1.0)


@pytest.fixture
def backend(redis_url):
    made = RedisBackend(redis_url, {})
    made.open()
    yield made
    made.close()


@pytest.fixture
def outsider(redis_server):
    with redis_server.client() as client:
        yield client


class Waiting(threading.Thread):
    """A wait under way on a thread of its own."""

    def __init__(self, backend, *ids, wait_s=20.0):
        super().__init__(daemon=True)
        self._backend, self._ids, self._wait_s = backend, ids, wait_s
        self.found = None
        self.start()

    def run(self):
        try:
            self.found = self._backend.waits.wait(self._ids, self._wait_s, True)
        except Exception as exc:
            self.found = exc

    def result(self, within_s=20.0):
        self.join(within_s)
        assert not self.is_alive(), "nothing came"
        if isinstance(self.found, Exception):
            raise self.found
        return [record.id for record in self.found]


def channels(client):
    return sorted(name.decode() for name in client.pubsub_channels())


def subscribed(client, *ids):
    return lambda: channels(client) == sorted(KEY + each for each in ids)


# ---------------------------------------------------------------- what is written


def test_a_record_is_stored_under_celerys_key_with_its_ttl_and_published_on_that_channel(backend, outsider):
    listener = outsider.pubsub()
    listener.subscribe(KEY + "id-1")
    assert listener.get_message(timeout=5)["type"] == "subscribe"
    record = success("id-1", expires_s=100.0)
    backend.write([record])
    told = listener.get_message(timeout=5)
    assert (told["channel"], told["data"]) == ((KEY + "id-1").encode(), record.payload)
    assert outsider.get(KEY + "id-1") == record.payload
    assert 95 <= outsider.ttl(KEY + "id-1") <= 100
    backend.write([success("ever")])
    assert outsider.ttl(KEY + "ever") == -1


@pytest.mark.parametrize(
    ("prefix", "key"), [("app", "app_"), ("app:", "app:"), ("app_", "app_"), ("app-", "app-"), ("app.", "app.")]
)
def test_the_prefix_of_keys_is_set_off_as_celery_does_it(redis_url, outsider, prefix, key):
    backend = RedisBackend(redis_url, {"global_keyprefix": prefix})
    backend.open()
    backend.write([success("id-1")])
    backend.close()
    assert outsider.exists(f"{key}{KEY}id-1")


@pytest.mark.parametrize("name", ["json", "yaml", "msgpack", "pickle"])
@pytest.mark.parametrize("compression", [None, "zlib"])
def test_nothing_replaces_a_success_whatever_its_serializer(backend, name, compression):
    head = RecordHead("id-1", serializer=serializer_named(name), compression=compression)
    for state in ("STARTED", "FAILURE", "PROGRESS", "SUCCESS"):
        record = encode_state(head, state, "the result says SUCCESS\nstatus: SUCCESS\n", 1.0)
        backend.write([record])
        assert backend.read(["id-1"]) == [Record("id-1", state, record.payload, content_type=record.content_type)], (
            "anything else is replaced"
        )
    for state in ("FAILURE", "SUCCESS", "REVOKED"):
        backend.write([encode_state(head, state, "later", 1.0), success("other")])
        assert backend.read(["id-1"])[0].payload == record.payload
    backend.write([Record("id-1", "FAILURE", b'{"status": "FAILURE"}')])
    assert backend.read(["id-1"])[0].payload == record.payload


@pytest.mark.parametrize(
    "written",
    [
        b'{"task_id":"id-1","status":"SUCCESS","traceback":null,"result":3,"children":[]}',
        b'{"result": {"a": 1}, "status": "SUCCESS"}',
        msgspec.msgpack.encode({"status": "SUCCESS", "result": 1}),
    ],
)
def test_a_success_that_other_software_wrote_stays_too(backend, outsider, written):
    outsider.set(KEY + "id-1", written)
    backend.write([Record("id-1", "FAILURE", b'{"status": "FAILURE"}')])
    assert outsider.get(KEY + "id-1") == written


@pytest.mark.parametrize("prefix", [b"v1:", b"\x80\x04", b"\x81", b"{", b"\nstatus: SUCCESS\n"])
def test_only_a_success_is_final_in_a_registered_serializer(redis_url, outsider, prefix, request):
    register(
        "prefixed",
        lambda value: prefix + json.dumps(value).encode(),
        lambda data: json.loads(data.removeprefix(prefix)),
        "application/x-prefixed",
    )
    request.addfinalizer(lambda: unregister("prefixed"))
    with Celeriac(broker=redis_url, set_as_current=False) as app:
        app.conf.update(result_serializer="prefixed", result_accept_content=["prefixed", "json"])
        outsider.set(KEY + "old", success("old").payload)
        assert app.AsyncResult("old").state == "SUCCESS", "a record from before the setting changed"
        for state in ("STARTED", "PROGRESS", "SUCCESS"):
            app.backend.store_result("id-1", 1, state)
            assert app.AsyncResult("id-1").state == state
            assert outsider.get(KEY + "id-1").startswith(prefix), "stored as Celery stores it"
        app.backend.mark_as_failure("id-1", ValueError())
        assert app.AsyncResult("id-1").get(timeout=1) == 1


@pytest.mark.parametrize(("name", "compression"), [("yaml", None), ("json", "zlib")])
def test_one_settlement_stores_many_records_of_a_task_that_the_script_cannot_read(redis_url, name, compression):
    head = RecordHead("id-1", serializer=serializer_named(name), compression=compression)
    records = [encode_state(head, "PROGRESS", step) for step in range(10)]
    records += [encode_state(head, "SUCCESS", "done", 1.0), encode_state(head, "PROGRESS", "late")]
    with Celeriac(broker=redis_url, set_as_current=False) as app:
        app.conf.result_accept_content = [name]
        app._celeriac.producer.broker().settle([Settlement(None, Ack(), tuple(records))])
        assert app.AsyncResult("id-1").get(timeout=1) == "done"


def test_a_record_replaces_a_key_of_another_type(backend, outsider):
    outsider.lpush(KEY + "id-1", "x")
    record = success("id-1")
    backend.write([record])
    assert outsider.get(KEY + "id-1") == record.payload


# ---------------------------------------------------------------- who waits


def test_a_wait_is_subscribed_only_until_it_returns_or_times_out(backend, outsider):
    waiting = Waiting(backend, "a", "b")
    eventually(subscribed(outsider, "a", "b"))
    backend.write([success("a")])
    assert waiting.result() == ["a"]
    eventually(subscribed(outsider))
    assert not backend.waits.wait(["never"], 0.05, True)
    eventually(subscribed(outsider))


def test_a_wait_that_times_out_keeps_the_subscription_of_another_wait(backend, outsider):
    waiting = Waiting(backend, "a")
    eventually(subscribed(outsider, "a"))
    assert not backend.waits.wait(["a", "b"], 0.05, True)
    eventually(subscribed(outsider, "a"))
    backend.write([success("a")])
    assert waiting.result() == ["a"]


def test_a_watch_unsubscribes_when_ids_are_discarded_or_it_is_garbage_collected(backend, outsider):
    watch, other = backend.waits.watch(), backend.waits.watch()
    watch.add(["a", "b"])
    other.add(["b", "c"])
    assert not watch.wait(0.05)
    eventually(subscribed(outsider, "a", "b", "c"))
    watch.discard(["a", "b"])
    eventually(subscribed(outsider, "b", "c"))
    del other
    gc.collect()
    assert not watch.wait(0.05)
    eventually(subscribed(outsider))
    watch.close()


def test_all_threads_of_a_process_wait_on_one_connection(redis_url, outsider):
    backends = [RedisBackend(redis_url, {}) for _ in range(3)]
    for backend in backends:
        backend.open()
    before = len(outsider.client_list())
    waits = [Waiting(backend, f"id-{number}-{place}") for number, backend in enumerate(backends) for place in range(5)]
    eventually(lambda: len(channels(outsider)) == 15)
    assert len(outsider.client_list()) == before + 1
    backends[0].write([success(f"id-{number}-{place}") for number in range(3) for place in range(5)])
    assert sorted(wait.result()[0] for wait in waits) == sorted(
        f"id-{number}-{place}" for number in range(3) for place in range(5)
    )
    for backend in backends:
        backend.close()


def test_the_subscription_for_a_success_is_dropped_by_the_next_wait(backend, outsider):
    for task_id in ("a", "b", "c"):
        waiting = Waiting(backend, task_id)
        eventually(subscribed(outsider, task_id))
        backend.write([success(task_id)])
        assert waiting.result() == [task_id]
    backend.forget(["c"])
    assert not backend.waits.wait(["c"], 0.05, True)
    eventually(subscribed(outsider))


def test_unread_results_leave_only_expiring_keys_on_the_server(backend, outsider):
    before = len(outsider.client_list())
    for start in range(0, 5000, 500):
        backend.write([success(f"id-{number}", expires_s=50.0) for number in range(start, start + 500)])
    assert (channels(outsider), len(outsider.client_list())) == ([], before)
    assert all(outsider.ttl(key) > 0 for key in outsider.scan_iter(count=1000))


def test_a_wait_finds_an_unpublished_result_by_polling(backend, outsider):
    waiting = Waiting(backend, "a")
    eventually(subscribed(outsider, "a"))
    outsider.set(KEY + "a", success("a").payload, ex=100)
    assert waiting.result() == ["a"]


def test_a_watch_finds_unpublished_results_by_polling(backend, outsider):
    watch = backend.waits.watch()
    watch.add([f"id-{number}" for number in range(1000)])
    assert not watch.wait(0.05)
    for number in range(1000):
        outsider.set(f"{KEY}id-{number}", success(f"id-{number}").payload)
    found, ends_at = set(), time.monotonic() + 30
    while len(found) < 1000 and time.monotonic() < ends_at:
        found.update(record.id for record in watch.wait(1.0))
    assert len(found) == 1000
    watch.close()


@pytest.mark.never_rerun
def test_after_a_lost_connection_all_that_is_waited_for_is_read_again(backend, outsider):
    watch = backend.waits.watch()
    watch.add([f"id-{number}" for number in range(600)])
    assert not watch.wait(0.05)
    waiting = Waiting(backend, "x")
    eventually(lambda: len(channels(outsider)) == 601)
    outsider.client_kill_filter(_type="pubsub")
    outsider.mset({f"{KEY}id-{number}": success(f"id-{number}").payload for number in range(0, 600, 3)})
    outsider.set(KEY + "x", success("x").payload)
    assert waiting.result() == ["x"]
    found, ends_at = set(), time.monotonic() + 20
    while len(found) < 200 and time.monotonic() < ends_at:
        found.update(record.id for record in watch.wait(1.0))
    assert found == {f"id-{number}" for number in range(0, 600, 3)}
    eventually(lambda: len(channels(outsider)) == 600)
    watch.close()


@pytest.mark.never_rerun
def test_a_wait_survives_a_server_restart(make_redis):
    server = make_redis({"appendonly": "yes"})
    backend = RedisBackend(server.url(), {})
    backend.open()
    waiting = Waiting(backend, "a", wait_s=40.0)
    watch = backend.waits.watch()
    watch.add(["a"])
    server.restart(kill=True)
    with server.client() as client:
        client.set(KEY + "a", success("a").payload)
    assert waiting.result(40.0) == ["a"]
    assert [record.id for record in watch.wait(20.0)] == ["a"]
    backend.close()


def test_a_wait_raises_after_a_long_outage(make_redis, monkeypatch):
    monkeypatch.setattr(listener, "_OUTAGE_S_MAX", 0.2)
    server = make_redis()
    backend = RedisBackend(server.url(), {})
    backend.open()
    waiting = Waiting(backend, "a", wait_s=60.0)
    server.kill()
    with pytest.raises(BackendUnavailable, match="Redis at"):
        waiting.result(30.0)
    server.start()
    backend.write([success("a")])
    assert [record.id for record in backend.waits.wait(["a"], 20.0, True)] == ["a"]
    backend.close()


def test_a_watch_receives_many_large_results_intact(backend, outsider):
    ids = [f"id-{number}" for number in range(300)]
    watch = backend.waits.watch()
    watch.add(ids)
    assert not watch.wait(0.05)
    eventually(lambda: len(channels(outsider)) == 300)
    backend.write([success(each, "x" * 100_000) for each in ids])
    found, ends_at = {}, time.monotonic() + 30
    while len(found) < 300 and time.monotonic() < ends_at:
        found.update((record.id, record.payload) for record in watch.wait(1.0))
    assert all(len(json.loads(found[each])["result"]) == 100_000 for each in ids)
    watch.close()


def test_results_beyond_the_pubsub_output_buffer_limit_are_received(make_redis):
    server = make_redis({"client-output-buffer-limit": "pubsub 256kb 256kb 60"})
    backend = RedisBackend(server.url(), {})
    backend.open()
    assert not backend.waits.wait(["never"], 0.01, True)
    ids = [f"id-{number}" for number in range(100)]
    backend.write([success(each, "x" * 10_000) for each in ids])
    assert [record.id for record in backend.waits.wait(ids, 20.0, True)] == ids
    assert [len(json.loads(record.payload)["result"]) for record in backend.waits.wait(ids[:30], 20.0, True)] == [
        10_000
    ] * 30
    backend.close()


def test_a_forked_child_waits_for_itself_and_leaves_its_parents_wait_alone(backend, outsider):
    waiting = Waiting(backend, "parents")
    eventually(subscribed(outsider, "parents"))
    ready, told = os.pipe()
    child = os.fork()
    if not child:  # never comes back
        try:
            signal.alarm(30)
            os.write(told, b"r")
            found = backend.waits.wait(["childs"], 20.0, True)
            os._exit(0 if [record.id for record in found] == ["childs"] else 1)
        finally:
            os._exit(2)
    assert os.read(ready, 1) == b"r"
    eventually(subscribed(outsider, "parents", "childs"))
    with outsider.pipeline() as both:
        for name in ("childs", "parents"):
            both.set(KEY + name, success(name).payload)
            both.publish(KEY + name, success(name).payload)
        both.execute()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert waiting.result() == ["parents"]
    os.close(ready)
    os.close(told)


def test_a_closed_backend_ends_waits_with_its_own_error_and_leaves_no_descriptor(redis_url, outsider):
    backend = RedisBackend(redis_url, {})
    backend.open()
    assert channels(outsider) == []
    before = len(os.listdir("/proc/self/fd"))
    waiting = Waiting(backend, "a")
    eventually(subscribed(outsider, "a"))
    backend.close()
    with pytest.raises(BackendUnavailable, match="closed"):
        waiting.result()
    eventually(lambda: len(os.listdir("/proc/self/fd")) < before)
    eventually(subscribed(outsider))


# ---------------------------------------------------------------- a network that fails


@pytest.fixture
def proxied(redis_server, redis_url):
    assert redis_url
    with FaultyProxy(("127.0.0.1", redis_server.port)) as proxy:
        backend = RedisBackend(f"redis://{proxy.host}:{proxy.port}/0", {"timeout_s": 1.0, "connect_timeout_s": 1.0})
        backend.open()
        yield backend, proxy
        proxy.heal()
        backend.close()


@pytest.mark.parametrize("fault", ["reset", "stall", "black_hole", "refuse"])
def test_results_stored_during_a_network_fault_reach_waiters_afterwards(proxied, redis_server, outsider, fault):
    backend, proxy = proxied
    watch = backend.waits.watch()
    watch.add([f"id-{number}" for number in range(50)])
    waiting = Waiting(backend, "x", wait_s=40.0)
    assert not watch.wait(0.2)
    getattr(proxy, fault)()
    writer = RedisBackend(redis_server.url(), {})
    writer.open()
    writer.write([success(f"id-{number}") for number in range(50)] + [success("x")])
    ends_at = time.monotonic() + 2.5  # longer than an answer may take
    found = set()
    while time.monotonic() < ends_at:
        found.update(record.id for record in watch.wait(0.5))
    proxy.heal()
    ends_at = time.monotonic() + 30
    while len(found) < 50 and time.monotonic() < ends_at:
        found.update(record.id for record in watch.wait(1.0))
    assert len(found) == 50
    assert waiting.result(30.0) == ["x"]
    watch.close()
    writer.close()


@pytest.mark.parametrize("is_async", [False, True])
def test_a_waiting_caller_gets_every_state_in_order(redis_url, is_async):
    tokens = []
    with Celeriac("tokens", broker=redis_url, backend=redis_url, set_as_current=False) as app:

        def on_state(state, info):
            if state == "STARTED":  # the arrival of the next state shows that the caller has subscribed
                app.backend.store_result("a", None, "WAITING")
            elif state == "WAITING":  # the caller reads nothing meanwhile, so these arrive together
                for token in range(200):
                    app.backend.store_result("a", token, "TOKEN")
                app.backend.store_result("a", None, "SUCCESS")
            elif state == "TOKEN":
                tokens.append(info)

        async def follow():
            async for state, info in app.AsyncResult("a").astates(20):
                on_state(state, info)

        app.backend.store_result("a", None, "STARTED")
        if is_async:
            asyncio.run(follow())
        else:
            app.AsyncResult("a").get(20, on_message=lambda message: on_state(message["status"], message["result"]))
    assert tokens == list(range(200))
