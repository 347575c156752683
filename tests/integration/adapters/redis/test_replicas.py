"""With `publish_replicas`, a write that a job or a caller relies on returns when the replicas have it."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any, NamedTuple

import pytest

from celeriac import Celeriac, Limit, chord
from celeriac._core.limits.table import LimitTable
from celeriac._core.model.calls.policy import SharedLimit
from celeriac._core.model.errors import BackendUnavailable, BrokerUnavailable, ImproperlyConfigured, OperationalError
from celeriac._core.model.message import Ack, Message, Record, Settlement
from celeriac._core.model.ports.stores import Swap
from celeriac._core.model.stores.best_effort import best_effort_writes
from celeriac._core.model.workflows.chords import ChordHeader, HeaderResult
from celeriac._features.durable.journals.store import find_stored
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.beat import EntryNotFound, InvalidEntry
from support.paths import APPS
from support.servers.redis import HOST, RedisServer
from support.waiting import SCALE, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

UNCONFIRMED = "0 of 1 Redis replicas"
SHORT_LEASE_S = 0.4
"""A wait for replicas takes a quarter of the lease."""


def ask(server, *words):
    with server.client() as client:
        return client.execute_command(*words)


def await_replica(master):
    with master.client() as client:
        client.publish("anything", "")
        assert client.wait(1, int(30_000 * SCALE)) == 1


def start_replica(make, master):
    ask(master, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
    replica = make({"replicaof": f"{HOST} {master.port}"})
    await_replica(master)
    return replica


class Pair(NamedTuple):
    master: RedisServer
    replica: RedisServer

    @contextmanager
    def without_replica(self):
        self.replica.freeze()
        try:
            yield
        finally:
            self.replica.thaw()


@pytest.fixture(scope="module")
def shared_pair(tmp_path_factory):
    with ExitStack() as stack:

        def make(options):
            server = RedisServer(tmp_path_factory.mktemp("redis"), options)
            stack.callback(server.kill)
            server.start()
            return server

        master = make({})
        yield Pair(master, start_replica(make, master))


@pytest.fixture
def pair(shared_pair):
    ask(shared_pair.master, "FLUSHALL")
    ask(shared_pair.master, "CONFIG", "RESETSTAT")
    return shared_pair


@pytest.fixture
def make_app():
    with ExitStack() as stack:

        def make(broker, **settings):
            app = Celeriac("shop", broker=broker, set_as_current=False)
            app.conf.update({"worker_lease_s": SHORT_LEASE_S, "task_publish_retry": False, **settings})
            app.task(name="bill", unique_for=60, shared=False)(lambda: None)
            app.task(name="report", limits=[Limit("provider", max_concurrency=1)], shared=False)(lambda: None)
            return stack.enter_context(closing(app))

        yield make


@pytest.fixture
def open_backend():
    with ExitStack() as stack:

        def make(url, **options):
            backend = RedisBackend(url, {"lease_s": SHORT_LEASE_S, **options})
            backend.open()
            return stack.enter_context(closing(backend))

        yield make


def repeated(write):
    """Repeat a write until it returns, as its callers do, and return its value."""
    values = []

    def has_returned():
        try:
            values.append(write())
        except OperationalError:
            return False
        return True

    eventually(has_returned, 30)
    return values[0]


def wait_count(server):
    return ask(server, "INFO", "commandstats").get("cmdstat_wait", {}).get("calls", 0)


def record(task_id, state):
    payload = {"status": state, "result": 5, "traceback": None, "children": [], "task_id": task_id}
    return Record(task_id, state, json.dumps(payload).encode(), 60.0)


# ---------------------------------------------------------------- each kind of write


class Write(NamedTuple):
    make: Callable[[Any], object]
    is_made_once: Callable[[Any], bool]


def state_of(app):
    return app._celeriac.state_store.open("a test")


def waiting(app, queue="celery"):
    return len(app.operations.queues.peek(queue))


def cancelled(app):
    with closing(app._celeriac.make_broker()) as broker:
        broker.open()
        return broker.admin.list_cancelled(10)


def notify(app):
    return app.AsyncResult("order").notify("paid", 1, key="payment")


def remove_schedule(app):
    with suppress(EntryNotFound):
        app.schedules.remove("earlier")


def has_one_event(app):
    return len(find_stored(app, "order").journal.events) == 1


OF_APPS = {
    "revocation": Write(lambda app: app.control.revoke("order"), lambda app: cancelled(app) == ["order"]),
    "event": Write(notify, has_one_event),
    "awaited event": Write(
        lambda app: asyncio.run(app.AsyncResult("order").anotify("paid", 1, key="payment")), has_one_event
    ),
    "schedule": Write(
        lambda app: app.schedules.add("nightly", app.signature("report"), "0 2 * * *", replace=True),
        lambda app: [info.name for info in app.schedules.list()] == ["earlier", "nightly"],
    ),
    "removed schedule": Write(remove_schedule, lambda app: not app.schedules.list()),
    "paused schedule": Write(
        lambda app: app.schedules.pause("earlier"), lambda app: not app.schedules.get("earlier").entry.enabled
    ),
    "paused queue": Write(
        lambda app: app.operations.queues.pause("full"), lambda app: app.operations.queues.get("full").paused
    ),
    "paused task": Write(
        lambda app: app.operations.queues.pause_task("bill"),
        lambda app: list(app.operations.queues.paused_tasks()) == ["bill"],
    ),
    "limit": Write(
        lambda app: app.operations.limits.set("provider", max_concurrency=3),
        lambda app: app.operations.limits.reset("provider"),
    ),
    "deleted task": Write(
        lambda app: app.operations.queues.deleting("full", "earlier").run(), lambda app: waiting(app, "full") == 0
    ),
    "purge": Write(lambda app: app.operations.queues.purge("full"), lambda app: waiting(app, "full") == 0),
    "result": Write(
        lambda app: app.backend.store_result("order", 5, "SUCCESS"), lambda app: app.AsyncResult("order").result == 5
    ),
    "forgotten result": Write(
        lambda app: app.AsyncResult("earlier").forget(), lambda app: app.AsyncResult("earlier").state == "PENDING"
    ),
    "unique call": Write(lambda app: app.tasks["bill"].delay(), lambda app: waiting(app) == 1),
    "awaited unique call": Write(lambda app: asyncio.run(app.tasks["bill"].adelay()), lambda app: waiting(app) == 1),
}


@pytest.mark.never_rerun
@pytest.mark.proof_variants("awaited unique call")
@pytest.mark.parametrize("kind", OF_APPS)
def test_a_call_raises_until_the_replica_has_its_write_and_can_be_repeated(pair, make_app, kind):
    write = OF_APPS[kind]
    plain = make_app(pair.master.url())
    plain.schedules.add("earlier", plain.signature("report"), "0 1 * * *")
    plain.backend.store_result("earlier", 1, "SUCCESS")
    plain.send_task("other", queue="full", task_id="earlier")
    # Their addresses differ, so they have their own connections, as two processes have.
    first, second = (make_app(pair.master.url(publish_replicas=1, client_name=name)) for name in ("one", "two"))
    for app in (first, second):
        repeated(lambda app=app: state_of(app).get_many(["unique:anything"]))

    with pair.without_replica():
        for app in (first, second):  # the second finds the change made
            with pytest.raises(OperationalError, match=UNCONFIRMED):
                write.make(app)

    repeated(lambda: write.make(second))
    assert write.is_made_once(plain)


def member(number):
    return HeaderResult("chord", f"member-{number}", number, b"%d" % number, 60.0)


def has_counted_one(backend):
    return backend.chords.add_result(member(1)).entries == (b"0", b"1")


def has_value(backend):
    return backend.kv.get_many(["durable:new"]) == [b"1"]


def counts_three(backend):
    completed = [backend.chords.add_result(member(number)) is not None for number in range(3)]
    return completed == [False, False, True]


OF_STORES = {
    "chord size": Write(lambda backend: backend.chords.register_chords([ChordHeader("chord", 3)]), counts_three),
    "further member": Write(lambda backend: backend.chords.add_header_task("chord", "member-2", 60.0), counts_three),
    "count": Write(lambda backend: backend.chords.add_result(member(0)), has_counted_one),
    "counts": Write(lambda backend: backend.chords.add_results([member(0)]), has_counted_one),
    "result unless ready": Write(
        lambda backend: backend.write_unless_ready(record("t", "REVOKED")),
        lambda backend: backend.read(["t"])[0].state == "REVOKED",
    ),
    "set": Write(lambda backend: backend.kv.set("durable:new", b"1", None), has_value),
    "set_many": Write(lambda backend: backend.kv.set_many([("durable:new", b"1")], 60.0), has_value),
    "add_if_absent": Write(lambda backend: backend.kv.add_if_absent("durable:new", b"1", None), has_value),
    "add_many": Write(lambda backend: backend.kv.add_many([("durable:new", b"1")], 60.0), has_value),
    "compare_and_set": Write(
        lambda backend: backend.kv.compare_and_set("durable:old", b"0", b"1", None),
        lambda backend: backend.kv.get_many(["durable:old"]) == [b"1"],
    ),
    "swap_many": Write(
        lambda backend: backend.kv.swap_many([Swap("durable:old", b"0", b"1", 60.0)]),
        lambda backend: backend.kv.get_many(["durable:old"]) == [b"1"],
    ),
    "delete_many": Write(
        lambda backend: backend.kv.delete_many(["durable:old"]),
        lambda backend: backend.kv.get_many(["durable:old"]) == [None],
    ),
}


@pytest.mark.never_rerun
@pytest.mark.parametrize("kind", OF_STORES)
def test_a_store_raises_until_the_replica_has_a_write_which_can_be_repeated(pair, open_backend, kind):
    write = OF_STORES[kind]
    plain = open_backend(pair.master.url())
    plain.chords.register_chords([ChordHeader("chord", 2)])
    plain.kv.set("durable:old", b"0", None)
    first, second, third = (open_backend(pair.master.url(publish_replicas=1, client_name=name)) for name in "abc")
    ask(pair.master, "SCRIPT", "FLUSH")  # a script that has to be loaded runs after the rest of its request

    with pair.without_replica():
        for backend in (first, second):
            with pytest.raises(BackendUnavailable, match=UNCONFIRMED):
                write.make(backend)

    repeated(lambda: write.make(third))
    assert write.is_made_once(plain)


@pytest.mark.never_rerun
def test_the_last_member_of_a_chord_gets_the_results_when_it_repeats_its_count(pair, open_backend):
    backend = open_backend(pair.master.url(publish_replicas=1))
    repeated(lambda: backend.chords.register_chords([ChordHeader("chord", 1)]))

    with pair.without_replica(), pytest.raises(BackendUnavailable, match=UNCONFIRMED):
        backend.chords.add_result(member(0))

    assert repeated(lambda: backend.chords.add_result(member(0))).entries == (b"0",)


@pytest.mark.never_rerun
@pytest.mark.parametrize("lane", ["", "tenant"])
def test_only_the_first_send_without_a_replica_is_in_doubt(pair, open_broker, lane):
    broker = open_broker(pair.master.url(publish_replicas=1), lease_s=SHORT_LEASE_S, timeout_s=1.0 * SCALE)
    messages = [Message(id=name, task="t", queue="q", headers=b"{}", body=b"[]", lane=lane) for name in "abc"]

    in_doubt = []
    with pair.without_replica():
        for message in messages:
            with pytest.raises(BrokerUnavailable) as caught:
                broker.publish([message])
            in_doubt.append(caught.value.maybe_sent)

    assert in_doubt == [True, False, False]
    assert [one.message.id for one in open_broker(pair.master.url()).take(["q"], 5, 0.0)] == ["a"]


def test_a_queue_whose_first_send_was_refused_is_declared_by_the_next(pair, open_broker):
    broker = open_broker(pair.master.url(publish_replicas=1), lease_s=SHORT_LEASE_S)
    message = Message(id="m", task="t", queue="new", headers=b"{}", body=b"[]")
    with pair.without_replica():
        with pytest.raises(BrokerUnavailable):
            broker.admin.cancel(["other"])
        with pytest.raises(BrokerUnavailable):
            broker.publish([message])

    repeated(lambda: broker.publish([message]))

    assert broker.admin.own_queues() == ["new"]


def test_reads_reports_and_renewals_go_on_without_the_replica(pair, open_backend):
    backend = open_backend(pair.master.url(publish_replicas=1))
    limits = LimitTable(backend.kv)
    repeated(lambda: limits.renew_lease("node", 60.0))

    with pair.without_replica():
        with pytest.raises(BackendUnavailable, match=UNCONFIRMED):
            backend.kv.set("durable:new", b"1", None)

        assert limits.renew_lease("node", 60.0)
        assert backend.kv.incr("history:runs", 1, None) == 1
        assert backend.kv.compare_and_set("stats:1", None, b"1", 60.0)
        backend.kv.set("workers:one", b"1", 60.0)
        backend.sorted.write_sorted({b"run": b""})
        backend.write([record("t", "PROGRESS")])
        assert backend.read(["t"])[0].state == "PROGRESS"


def test_a_repeated_addition_reports_a_taken_name_unless_it_replaces_the_entry(pair, make_app):
    app = make_app(pair.master.url(publish_replicas=1))
    entry = ("nightly", app.signature("report"), "0 2 * * *")
    # The first use of a name makes another write before that of the entry, and the call would fail at that one.
    repeated(lambda: app.schedules.add(*entry, replace=True))
    make_app(pair.master.url()).schedules.remove("nightly")

    with pair.without_replica(), pytest.raises(OperationalError, match=UNCONFIRMED):
        app.schedules.add(*entry)

    with pytest.raises(InvalidEntry, match="replace=True"):
        repeated(lambda: app.schedules.add(*entry))
    repeated(lambda: app.schedules.add(*entry, replace=True))
    assert [info.name for info in app.schedules.list()] == ["nightly"]


def test_a_repeated_removal_reports_a_missing_entry_only_when_the_replica_has_the_removal(pair, make_app):
    app = make_app(pair.master.url(publish_replicas=1))
    repeated(lambda: app.schedules.add("earlier", app.signature("report"), "0 1 * * *", replace=True))

    with pair.without_replica():
        for _ in range(2):
            with pytest.raises(OperationalError, match=UNCONFIRMED):
                app.schedules.remove("earlier")

    with pytest.raises(EntryNotFound):
        repeated(lambda: app.schedules.remove("earlier"))


def test_a_best_effort_write_waits_for_the_replica_and_is_made_without_it(pair, open_backend):
    kv = open_backend(pair.master.url(publish_replicas=1)).kv
    with best_effort_writes():
        kv.set("limit:count", b"0", None)
    assert wait_count(pair.master) == 1

    with pair.without_replica():
        with best_effort_writes():
            assert [kv.incr("limit:count", 1, None) for _ in range(3)] == [1, 2, 3]
        with pytest.raises(BackendUnavailable, match=UNCONFIRMED):
            kv.incr("limit:count", 1, None)


def test_a_value_that_has_changed_is_not_confirmed(pair, open_backend):
    backend = open_backend(pair.master.url(publish_replicas=1))
    repeated(lambda: backend.kv.set("durable:new", b"1", None))

    assert repeated(lambda: backend.kv.confirm("durable:new", b"1"))
    assert not repeated(lambda: backend.kv.confirm("durable:new", b"0"))


def test_a_full_server_still_confirms_the_writes_that_drain_it(pair, open_backend, request):
    backend = open_backend(pair.master.url(publish_replicas=1))
    request.addfinalizer(lambda: ask(pair.master, "CONFIG", "SET", "maxmemory", 0))
    ask(pair.master, "CONFIG", "SET", "maxmemory", 1)

    repeated(lambda: backend.kv.add_if_absent("limit:permit", b"1", None))

    assert ask(pair.replica, "KEYS", "*") == [b"celeriac:1:kv:limit:permit"]


def test_a_server_that_forbids_the_wait_is_reported(make_redis, open_backend):
    server = make_redis(users={"shop": "on >secret ~* &* +@all -wait"})
    backend = open_backend(server.url(publish_replicas=1))

    with pytest.raises(ImproperlyConfigured, match="wait"):
        backend.kv.set("durable:new", b"1", None)


def test_without_the_option_no_write_waits(pair, make_app):
    app = make_app(pair.master.url())
    app.schedules.add("earlier", app.signature("report"), "0 1 * * *")

    for kind in ("revocation", "event", "event", "paused schedule", "paused schedule", "result", "unique call"):
        OF_APPS[kind].make(app)

    assert wait_count(pair.master) == 0


def test_threads_that_write_without_a_replica_open_no_further_connections(pair, open_backend, open_broker):
    url = pair.master.url(publish_replicas=1)
    backend = open_backend(url)
    broker = open_broker(url, lease_s=SHORT_LEASE_S)
    before = ask(pair.master, "INFO", "stats")["total_connections_received"]

    def write(number):
        for _ in range(6):
            with pytest.raises(BackendUnavailable):
                backend.kv.set(f"durable:{number}", b"1", None)
            with pytest.raises(BrokerUnavailable):
                broker.admin.cancel([str(number)])
            time.sleep(0.2)

    with pair.without_replica(), ThreadPoolExecutor(20) as threads:
        list(threads.map(write, range(20)))

    own = 1
    assert ask(pair.master, "INFO", "stats")["total_connections_received"] == before + own


# ---------------------------------------------------------------- where the option is set


@pytest.mark.parametrize(
    ("settings", "is_waiting"),
    [
        ({"broker_url": "REDIS/0", "broker_transport_options": {"publish_replicas": 1}}, True),
        ({"broker_url": "REDIS/0?publish_replicas=1", "result_in_broker": False}, True),
        ({"broker_url": "REDIS/0", "broker_transport_options": {"publish_replicas": 1}, "result_in_broker": False}, True),
        ({"broker_url": "REDIS/0?publish_replicas=1", "result_backend": "REDIS/1"}, True),
        ({"broker_url": "REDIS/0", "broker_transport_options": {"publish_replicas": 1}, "state_backend": "REDIS/2"}, True),
        ({"broker_url": "redis://127.0.0.1:1;REDIS/0?publish_replicas=1", "state_backend": "REDIS/2"}, True),
        ({"result_backend": "REDIS/0?publish_replicas=1"}, True),
        ({"result_backend": "REDIS/0", "result_backend_transport_options": {"publish_replicas": 1}}, True),
        ({"result_backend": "REDIS/0?publish_replicas=1", "state_backend": "REDIS/2"}, True),
        ({"state_backend": "REDIS/0?publish_replicas=1"}, True),
        ({"broker_url": "REDIS/0?publish_replicas=1", "state_backend": "REDIS/2?publish_replicas=0"}, False),
        ({"broker_url": "redis://127.0.0.1:1/0?publish_replicas=1", "result_backend": "REDIS/0"}, False),
    ],
)  # fmt: skip
def test_a_store_takes_the_option_or_inherits_it_on_the_same_redis(pair, make_app, caplog, settings, is_waiting):
    text = json.dumps(settings).replace("REDIS", f"redis://{HOST}:{pair.master.port}")
    app = make_app("memory://", **json.loads(text))

    repeated(lambda: state_of(app).set("durable:new", b"1", None))

    assert (wait_count(pair.master) > 0) == is_waiting
    assert "publish_replicas" not in caplog.text


def test_a_commit_waits_if_only_the_result_backend_on_its_server_has_the_option(pair, open_broker):
    results = {"url": pair.master.url(1, publish_replicas=1), "options": {}}
    open_broker(pair.master.url()).publish([Message(id="m", task="t", queue="q", headers=b"{}", body=b"[]")])
    broker = open_broker(pair.master.url(), result_backend=results)
    (delivery,) = repeated(lambda: broker.take(["q"], 1, 0.0))

    with pair.without_replica(), pytest.raises(BrokerUnavailable, match=UNCONFIRMED):
        broker.settle([Settlement(delivery.receipt, Ack(), records=(record("m", "SUCCESS"),))])


# ---------------------------------------------------------------- workers


def site_at(folder, broker, backend="", **settings):
    environment = {"REPLICA_SETTINGS": json.dumps(settings)}
    return closing(Site(folder, APPS / "replica_jobs.py", broker, backend, environment=environment))


@pytest.mark.never_rerun
@pytest.mark.clean_store("the store is replaced")
@pytest.mark.parametrize("role", ["broker", "store"])
def test_a_chord_and_a_durable_task_finish_after_writing_to_a_master_that_was_replaced(make_redis, tmp_path, role):
    old = make_redis()
    new = start_replica(make_redis, old)
    ask(new, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
    make_redis({"replicaof": f"{HOST} {new.port}"})  # the successor needs a replica too
    url = f"redis://{HOST}:{old.port};redis://{HOST}:{new.port}/0"
    if role == "broker":
        urls = (f"{url}?publish_replicas=1", url)
    else:
        urls = (f"sqlite:///{tmp_path}/celeriac.db", f"{url}?publish_replicas=1")

    with site_at(tmp_path, *urls, worker_lease_s=60) as site:
        site.start_worker("-c", "3")
        members = [site.app.signature("replica_jobs.part", (name,)) for name in ("early", "late")]
        body = chord(members, site.app.signature("replica_jobs.total"), app=site.app).delay()
        order = site.send("fulfil", "order")
        eventually(lambda: len(site.lines("begun")) == 3)

        # The former master goes on taking writes, of which its successor knows nothing.
        await_replica(old)
        ask(new, "REPLICAOF", "NO", "ONE")
        site.release("early")
        site.release("order")
        eventually(lambda: len(site.lines("ended")) == 2)
        eventually(lambda: ask(old, "KEYS", "celery-taskset-meta-*.j"))
        time.sleep(SCALE)  # for further writes, if these have returned
        old.kill()

        site.release("late")
        repeated(lambda: order.notify("packed", key="once"))
        assert body.get(timeout=60 * SCALE) == ["early", "late"]
        order.get(timeout=60 * SCALE)
        assert sorted(site.lines("begun")) == ["early", "late", "order"]
        assert (site.lines("total"), site.lines("shipped")) == ([""], ["order"])


@pytest.mark.never_rerun
@pytest.mark.parametrize("min_replicas", [0, 1], ids=["writable", "min-replicas-to-write"])
def test_an_absent_replica_costs_a_worker_neither_its_task_nor_its_permit_under_a_limit(
    make_redis, tmp_path, min_replicas
):
    master = make_redis()
    pair = Pair(master, start_replica(make_redis, master))
    ask(master, "CONFIG", "SET", "min-replicas-max-lag", 2)
    ask(master, "CONFIG", "SET", "min-replicas-to-write", min_replicas)
    lease_s = 2.0 * SCALE

    with site_at(tmp_path, master.url(publish_replicas=1), worker_lease_s=lease_s) as site:
        site.start_worker("-c", "2")
        results = [site.send("exclusive", "first"), site.send("part", "short")]
        eventually(lambda: len(site.lines("begun")) == 2)
        site.start_worker("-c", "1")
        results.append(site.send("exclusive", "second"))

        with pair.without_replica():
            site.release("short")  # from now on, the first worker keeps trying to commit
            time.sleep(3 + 2 * lease_s)
        results[1].get(timeout=30 * SCALE)
        time.sleep(lease_s)
        assert sorted(site.lines("begun")) == ["first", "short"], site.logs()

        site.release("first")
        site.release("second")
        for result in results:
            result.get(timeout=30 * SCALE)
        assert sorted(site.lines("begun")) == ["first", "second", "short"], site.logs()


@pytest.mark.never_rerun
def test_a_task_keeps_its_output_and_its_hold_while_the_replica_is_absent(pair, tmp_path):
    with site_at(tmp_path, pair.master.url(publish_replicas=1), worker_lease_s=4 * SCALE) as site:
        site.start_worker("-c", "1")
        result = site.send("answer", "question")
        eventually(lambda: site.lines("begun"))

        with pair.without_replica():
            site.release("question")
            eventually(lambda: site.lines("answered"), 30)
            eventually(lambda: len(ask(pair.master, "KEYS", "*:stream-page:*")) >= 3, 30)

        result.get(timeout=30 * SCALE)
        assert [event.value for event in result.stream()] == [0, 1, 2]
        (bucket,) = LimitTable(state_of(site.app)).read_buckets([(SharedLimit("provider", 0.01), "")])
        assert bucket.record.next_token_at(0.01) > time.time() + 600, site.logs()
        assert "is lost" not in site.logs()


@pytest.mark.never_rerun
def test_an_absent_replica_keeps_no_finished_task_running_until_the_end_of_the_grace_period(pair, tmp_path):
    with site_at(tmp_path, pair.master.url(publish_replicas=1), worker_lease_s=4 * SCALE) as site:
        worker = site.start_worker("-c", "2")
        member = site.app.signature("replica_jobs.part", ("member",))
        chord([member], site.app.signature("replica_jobs.total"), app=site.app).delay()
        site.send("once", "unique")
        eventually(lambda: len(site.lines("begun")) == 2)

        with pair.without_replica():
            site.release("member")
            site.release("unique")
            eventually(lambda: len(site.lines("ended")) == 2)
            exit_code = worker.stop(within_s=40)

        assert exit_code == 0, site.logs()
        assert "stopped by the shutdown" not in site.logs()
