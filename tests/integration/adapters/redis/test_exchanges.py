"""Exchanges on Redis: whoever publishes finds the queues, and nothing that is sent vanishes."""

from __future__ import annotations

import importlib
import json
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from celeriac import Binding, Broadcast, Celeriac, Exchange, Queue
from celeriac._core.model.message import Ack, Message, Settlement
from celeriac.adapters.redis import diagnostics, exchanges
from celeriac.adapters.redis.broker import RedisBroker
from celeriac.exceptions import BrokerRejected
from support.reruns import never_rerun
from support.waiting import eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

SEP = "\x06\x16"
TASKS = Exchange("tasks", "topic")


def queues() -> list[Queue]:
    return [
        Queue("celery"),
        Queue("orders", TASKS, routing_key="orders.#"),
        Queue("audit", TASKS, routing_key="#"),
        Queue("plain", Exchange("media"), routing_key="a.key"),
        Broadcast("news"),
    ]


@pytest.fixture
def make_app(redis_url: str) -> Iterator[Callable[..., Celeriac]]:
    made: list[Celeriac] = []

    def make(**settings: Any) -> Celeriac:
        made.append(
            Celeriac("exchanges", broker=redis_url, set_as_current=False, **{"task_queues": queues(), **settings})
        )
        return made[-1]

    yield make
    for app in made:
        app.close()


@pytest.fixture
def app(make_app: Callable[..., Celeriac]) -> Celeriac:
    return make_app()


@pytest.fixture
def serve(make_app: Callable[..., Celeriac]) -> Iterator[Callable[..., tuple[RedisBroker, str]]]:
    """A worker's side, in which all queues of its settings are served; and the name of the one that is its alone."""
    opened: list[RedisBroker] = []

    def make(**settings: Any) -> tuple[RedisBroker, str]:
        app = make_app(**settings)
        broker = app._celeriac.make_broker()
        assert isinstance(broker, RedisBroker)
        broker.open()
        opened.append(broker)
        for queue in app._celeriac.router().queues:
            broker.topology.check_queue(queue)
        return broker, app._celeriac.router().name_of("news")

    yield make
    for broker in opened:
        broker.close()


def taken(broker: RedisBroker, *names: str) -> list[str]:
    """The tasks of all that is there, acknowledged."""
    got = broker.take(names, 100, 0.0)
    broker.settle([Settlement(each.receipt, Ack()) for each in got])
    return [each.message.task for each in got]


def test_a_task_reaches_every_queue_that_its_key_matches(app, serve):
    broker, _ = serve()
    app.send_task("one", exchange="tasks", routing_key="orders.eu")
    app.send_task("two", exchange=TASKS, routing_key="mail")
    app.send_task("three", queue="orders", routing_key="orders")
    app.send_task("four", exchange="media", routing_key="a.key")
    assert taken(broker, "orders") == ["one", "three"]
    assert taken(broker, "audit") == ["one", "two", "three"]
    assert taken(broker, "plain") == ["four"]


def test_a_fanout_exchange_reaches_its_named_queues(make_app, serve, outside):
    events = Exchange("events", "fanout")
    both = Queue("index", [Binding(events), Binding(TASKS, "index.#")])
    settings = {"task_queues": [*queues(), Queue("mail", events), both]}
    broker, _ = serve(**settings)
    app = make_app(**settings)
    app.send_task("one", exchange="events")
    app.send_task("two", queue="mail")
    make_app(task_queues=None).send_task("three", exchange="events", routing_key="any")
    app.send_task("four", exchange="tasks", routing_key="orders.eu")
    assert [taken(broker, name) for name in ("mail", "index")] == [["one", "two", "three"]] * 2
    assert taken(broker, "orders") == ["four"]
    assert {b"mail", b"index"} <= outside.smembers("celeriac:1:queues")


def test_a_client_without_these_settings_finds_what_workers_have_bound(make_app, serve):
    broker, own = serve()
    stranger = make_app(task_queues=None)
    stranger.send_task("one", exchange="tasks", routing_key="orders.eu")
    stranger.send_task("two", exchange="media", routing_key="a.key")
    stranger.send_task("three", exchange="news")
    assert [taken(broker, queue) for queue in ("orders", "plain", own)] == [["one"], ["two"], ["three"]]


def test_an_envelope_records_its_exchange_and_the_delivery_has_only_its_queue(app, serve, outside):
    broker, _ = serve()
    app.send_task("one", exchange="tasks", routing_key="orders.eu")
    envelope = json.loads(outside.lindex("orders", 0))
    assert envelope["properties"]["delivery_info"] == {"exchange": "tasks", "routing_key": "orders.eu"}
    (delivery,) = broker.take(["orders"], 1, 0.0)
    message = delivery.message
    # What is sent in its place, a retry say, goes to this queue and to no other.
    assert (message.queue, message.exchange, message.routing_key) == ("orders", "", "")


def test_an_unroutable_message_is_rejected_and_nothing_of_its_batch_is_stored(app, outside):
    with pytest.raises(BrokerRejected, match=r"'nowhere'.*'x'"):
        app.send_task("one", exchange="nowhere", routing_key="x")
    with pytest.raises(BrokerRejected, match="'news'"):
        app.send_task("one", queue="news")
    with pytest.raises(BrokerRejected, match="headers"):
        app.send_task("one", exchange=Exchange("kinds", "headers"))
    with pytest.raises(BrokerRejected), app.batch():
        app.send_task("good")
        app.send_task("one", queue="news")
    assert not outside.exists("celery")


def test_every_worker_gets_a_broadcast_task_even_while_it_is_down(app, serve):
    (one, own), (other, others) = serve(), serve()
    assert own != others
    app.send_task("hello", queue="news")
    one.close()
    app.send_task("again", exchange="news")
    one.open()
    assert taken(one, own) == taken(other, others) == ["hello", "again"]


def test_a_client_of_celery_finds_the_queues_of_all_workers_by_the_default_key(serve, outside):
    """It takes the exchange for a direct one, and looks for the key that it sends with."""
    (_, own), (_, other) = serve(), serve()
    bound = {f"{key}{SEP}{SEP}{queue}".encode() for queue in (own, other) for key in ("", "celery")}
    assert outside.smembers("_kombu.binding.news") == bound


@pytest.mark.parametrize("beside", [False, True])
def test_a_broadcast_task_is_published_on_the_channel_of_celery_workers(app, serve, outside, beside):
    if beside:
        serve()
    # As such a worker binds the queue that it never reads.
    outside.sadd("_kombu.binding.news", f"its-default{SEP}{SEP}bcast.1a2b")
    with outside.pubsub() as listener:
        listener.psubscribe("/0.news/its-default")
        assert listener.get_message(timeout=10)["type"] == "psubscribe"
        app.send_task("hello", queue="news")
        heard = listener.get_message(timeout=10)
    assert json.loads(heard["data"])["headers"]["task"] == "hello"
    assert not outside.exists("bcast.1a2b")


def test_the_broadcast_queue_of_a_stopped_worker_expires_with_its_bindings(serve, outside, app, monkeypatch):
    monkeypatch.setattr(exchanges, "_RENEW_EACH_S", 0.0)
    before = set(outside.scan_iter())
    short = [Broadcast("news", expires=2)]
    gone, queue = serve(task_queues=short)
    app.send_task("hello", queue="news")
    app.send_task("later", queue="news", countdown=3600)
    (got,) = gone.take([queue], 10, 0.0)
    assert got.message.task == "hello"
    gone.publish([Message("m", "t", queue, b"{}", b"[]")])
    gone.settle([Settlement(got.receipt, Ack())])
    gone.close()
    janitor, _ = serve(task_queues=[Queue("celery")])
    ends_at = time.monotonic() + 30
    while any(queue.encode() in name for name in outside.scan_iter()) or outside.exists("_kombu.binding.news"):
        assert time.monotonic() < ends_at, list(outside.scan_iter())
        janitor.sweep()
        time.sleep(0.1)
    assert queue.encode() not in outside.smembers("celeriac:1:queues")
    assert {name for name in set(outside.scan_iter()) - before if b"news" in name or b"bcast" in name} == set()


def test_the_broadcast_queue_of_a_live_worker_does_not_expire(serve, outside, app, monkeypatch):
    monkeypatch.setattr(exchanges, "_RENEW_EACH_S", 0.2)
    broker, queue = serve(task_queues=[Broadcast("news", expires=2)])
    ends_at = time.monotonic() + 3.5
    while time.monotonic() < ends_at:
        broker.sweep()
        time.sleep(0.05)
    app.send_task("hello", queue="news")
    assert taken(broker, queue) == ["hello"]


def test_a_foreign_binding_to_a_reserved_key_receives_no_message(app, outside):
    outside.sadd("_kombu.binding.media", f"k{SEP}{SEP}unacked", f"k{SEP}{SEP}celeriac:1:queues", "rubbish")
    with pytest.raises(BrokerRejected, match="no queue"):
        app.send_task("one", exchange="media", routing_key="k")
    assert not outside.exists("unacked")


def test_an_unwritable_binding_key_does_not_block_other_queues(app, serve, outside, caplog, monkeypatch):
    monkeypatch.setattr(diagnostics, "_logged_at", {})
    outside.set("_kombu.binding.tasks", "x")
    broker, _ = serve()
    (told,) = [record for record in caplog.records if record.name == "celeriac.redis"]
    assert "_kombu.binding.tasks" in told.getMessage()
    with pytest.raises(BrokerRejected, match="WRONGTYPE"):
        app.send_task("one", exchange="tasks", routing_key="orders.eu")
    with pytest.raises(BrokerRejected, match="WRONGTYPE"), app.batch():
        app.send_task("good")
        app.send_task("two", queue="orders")
    app.send_task("three")
    assert taken(broker, "celery", "orders") == ["three"]


def test_follow_ups_can_be_routed_through_an_exchange(app, serve):
    broker, own = serve()
    app.send_task("one")
    (got,) = broker.take(["celery"], 1, 0.0)
    follow_ups = (
        Message("2", "two", "x", b"{}", b"[]", exchange="tasks", routing_key="orders.eu"),
        Message("3", "three", "x", b"{}", b"[]", exchange="news"),
    )
    assert not broker.settle([Settlement(got.receipt, Ack(), follow_ups=follow_ups)]).stale
    assert [taken(broker, queue) for queue in ("orders", "audit", own)] == [["two"], ["two"], ["three"]]


def test_a_queue_is_bound_to_an_exchange_while_a_worker_runs(app, serve):
    broker, _ = serve()
    broker.topology.bind_queue("late", Exchange("more", "topic"), "a.#")
    app.send_task("one", exchange="more", routing_key="a.b")
    assert taken(broker, "late") == ["one"]
    with pytest.raises(BrokerRejected, match="unacked"):
        broker.topology.bind_queue("unacked", TASKS, "a")


# ------------------------------------------------------------------------------------------------- real workers

APP = """
import os
from pathlib import Path

from celeriac import Broadcast, Celeriac, Exchange, Queue

app = Celeriac(
    "on_exchanges",
    broker=os.environ["EXCHANGES_BROKER"],
    task_queues=[Queue("celery"), Queue("orders", Exchange("tasks", "topic"), routing_key="orders.#"), Broadcast("news")],
)
noted = Path(__file__).with_name("noted.txt")


@app.task(bind=True, max_retries=1)
def tell(self, what):
    with noted.open("a") as file:
        file.write(f"{what} {self.request.retries} {os.getppid()}\\n")
    if what.startswith("again"):
        self.retry(countdown=0.2)
"""


@pytest.fixture
def tasks(redis_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    (tmp_path / "on_exchanges.py").write_text(APP)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setenv("EXCHANGES_BROKER", redis_url)
    sys.modules.pop("on_exchanges", None)
    module = importlib.import_module("on_exchanges")
    yield module
    module.app.close()
    sys.modules.pop("on_exchanges", None)


def test_a_broadcast_task_runs_on_every_worker_and_each_retries_its_own_copy(tasks: ModuleType, tmp_path: Path) -> None:
    workers = [Worker(tmp_path, "-c", "1", "-n", f"w{number}@h", app="on_exchanges") for number in (1, 2)]
    try:
        mains = [str(worker.ready().process.pid) for worker in workers]
        tasks.tell.apply_async(("topic",), exchange="tasks", routing_key="orders.eu")
        tasks.tell.apply_async(("all",), queue="news")
        tasks.tell.apply_async(("later",), queue="news", countdown=0.5)
        tasks.tell.apply_async(("again",), queue="news")
        eventually(lambda: len(lines(tasks.noted)) >= 9, 30)
        noted = [line.split() for line in lines(tasks.noted)]
        for worker in workers:
            assert worker.stop() == 0
    finally:
        for worker in workers:
            worker.kill_all()
    with never_rerun():
        assert sorted(noted) == sorted(
            [["topic", "0", next(main for what, _, main in noted if what == "topic")]]
            + [[what, "0", main] for what in ("all", "later", "again") for main in mains]
            + [["again", "1", main] for main in mains]
        )
    with never_rerun():
        assert len(lines(tasks.noted)) == 9


def test_the_key_prefix_applies_to_bindings(redis_url: str, outside: Any) -> None:
    url = f"{redis_url}?global_keyprefix=shop:"
    with Celeriac("prefixed", broker=url, set_as_current=False, task_queues=queues()) as app:
        broker = app._celeriac.make_broker()
        assert isinstance(broker, RedisBroker)
        broker.open()
        own = app._celeriac.router().name_of("news")
        for queue in ("orders", own):
            broker.topology.check_queue(queue)
        app.send_task("one", exchange="tasks", routing_key="orders.eu")
        app.send_task("two", queue="news")
        assert [taken(broker, queue) for queue in ("orders", own)] == [["one"], ["two"]]
        broker.close()
    assert all(key.startswith((b"shop:", b"celery-task-meta")) for key in outside.scan_iter())
