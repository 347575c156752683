"""Events on Redis, as others on the same server say and hear them."""

from __future__ import annotations

import json
import shutil
import sys
import time
from base64 import b64decode
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.model.times.clock import SystemClock
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac.worker.config import EventOptions
from celeriac.worker.events.emitter import EventEmitter
from support.events import Listener
from support.paths import APPS, VECTORS
from support.servers.redis import RedisServer
from support.waiting import eventually
from support.workers import Worker

pytestmark = pytest.mark.slow


class Outsider:
    """Hears with a client that is not ours."""

    def __init__(self, server: RedisServer, pattern: str) -> None:
        self._client = server.client()
        self._listener = self._client.pubsub()
        self._listener.psubscribe(pattern)
        self.heard: list[tuple[str, dict[str, Any]]] = []
        eventually(self._client.pubsub_numpat)

    def listen(self) -> list[tuple[str, dict[str, Any]]]:
        """(channel, envelope) of all that was said so far."""
        while (word := self._listener.get_message(timeout=0.01)) is not None:
            if word["type"] == "pmessage":
                self.heard.append((word["channel"].decode(), json.loads(word["data"])))
        return self.heard

    def on(self, channel: str) -> list[dict[str, Any]]:
        """What was said on one channel."""
        return [envelope for heard, envelope in self.listen() if heard == channel]

    def close(self) -> None:
        self._listener.close()
        self._client.close()


def body_of(envelope: dict[str, Any]) -> Any:
    return json.loads(b64decode(envelope["body"]))


@pytest.fixture
def outsider(redis_url: str, redis_server: RedisServer) -> Iterator[Outsider]:
    made = Outsider(redis_server, "*celeryev*")
    yield made
    made.close()


@pytest.fixture
def app(redis_url: str) -> Iterator[Celeriac]:
    with Celeriac("events", broker=redis_url, set_as_current=False) as made:
        yield made


@pytest.fixture
def speak(app: Celeriac) -> Iterator[Callable[..., EventEmitter]]:
    """Makes nodes that only speak."""
    made: list[tuple[EventEmitter, Any]] = []

    def make(address: str | None = None, **options: Any) -> EventEmitter:
        broker: Any = (
            app if address is None else Celeriac("x", broker=address, set_as_current=False)
        )._celeriac.make_broker()
        broker.open()
        emitter = EventEmitter("w1@h", EventOptions(**options), broker.bus, LogicalClock(), SystemClock())
        made.append((emitter, broker))
        return emitter

    yield make
    for emitter, broker in made:
        emitter.stop()
        broker.close()


@pytest.fixture
def tasks(redis_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    shutil.copy(APPS / "event_jobs.py", tmp_path / "event_jobs.py")
    monkeypatch.setenv("EVENT_STORE", redis_url)
    monkeypatch.syspath_prepend(str(tmp_path))
    sys.modules.pop("event_jobs", None)
    import event_jobs as module

    yield module
    module.app.close()
    sys.modules.pop("event_jobs", None)


def test_a_worker_publishes_events_on_celerys_channels(outsider: Outsider, speak: Callable[..., EventEmitter]):
    emitter = speak(heartbeat_s=0.05)
    emitter.start()
    (online,) = eventually(lambda: outsider.on("/0.celeryev/worker.online"))
    assert online["headers"] == {"hostname": "w1@h"}
    assert online["content-type"] == "application/json"
    assert online["content-encoding"] == "utf-8"
    properties = online["properties"]
    assert properties["delivery_info"] == {"exchange": "celeryev", "routing_key": "worker.online"}
    assert (properties["delivery_mode"], properties["body_encoding"], properties["priority"]) == (1, "base64", 0)
    assert body_of(online)["type"] == "worker-online"
    eventually(lambda: outsider.on("/0.celeryev/worker.heartbeat"))
    emitter.note("task-started", 1.0, {"uuid": "a"})
    emitter.flush()
    (words,) = eventually(lambda: outsider.on("/0.celeryev/task.multi"))
    assert [event["uuid"] for event in body_of(words)] == ["a"]


def test_a_prefix_stands_before_the_channel(redis_url: str, outsider: Outsider, speak: Callable[..., EventEmitter]):
    speak(f"{redis_url}?global_keyprefix=mine:").start()
    eventually(lambda: outsider.on("mine:/0.celeryev/worker.online"))


def test_a_heartbeat_is_one_command(redis_server: RedisServer, outsider: Outsider, speak: Callable[..., EventEmitter]):
    emitter = speak(heartbeat_s=0.02)
    emitter.start()
    eventually(lambda: outsider.on("/0.celeryev/worker.heartbeat"))
    with redis_server.client() as client:
        client.config_resetstat()
        count = len(outsider.on("/0.celeryev/worker.heartbeat"))
        eventually(lambda: len(outsider.on("/0.celeryev/worker.heartbeat")) >= count + 20)
        calls = {name: stats["calls"] for name, stats in client.info("commandstats").items()}
    assert calls.pop("cmdstat_publish") >= 20
    # The rest is what looks, and not for each heartbeat.
    assert sum(calls.values()) < 10


@pytest.mark.parametrize("path", sorted(VECTORS.glob("event-*.redis.json")), ids=lambda path: path.name)
def test_captured_celery_events_are_received(app: Celeriac, redis_server: RedisServer, path: Path):
    vector = json.loads(path.read_text())
    (message,) = vector["raw"]["messages"][:1]
    topic = message["channel"].partition(".")[2]
    with Listener(app) as listener, redis_server.client() as client:
        eventually(lambda: listener.receiver.is_listening)
        client.publish(f"/0.{topic}", message["value"]["text"])
        body = vector["decoded"]["message"]["body"]
        wanted = body if isinstance(body, list) else [body]
        eventually(lambda: len(listener.events) >= len(wanted))
        for event, said in zip(listener.events, wanted, strict=True):
            assert {name: event[name] for name in said if name != "clock"} == {
                name: value for name, value in said.items() if name != "clock"
            }
            assert event["local_received"] == pytest.approx(time.time(), abs=60)


def test_task_events_of_a_real_worker_reach_every_subscriber(tasks: ModuleType, tmp_path: Path, outsider: Outsider):
    with Listener(tasks.app) as listener:
        eventually(lambda: listener.receiver.is_listening)
        worker = Worker(tmp_path, "-E", "-c", "1", "-n", "w1@h", app="event_jobs").ready()
        try:
            result = tasks.add.delay(2, 3)
            assert listener.the("task-succeeded", result.id)["result"] == "5"
            assert listener.kinds(result.id) == ["received", "started", "succeeded"]
            own = tasks.halfway.delay()
            assert listener.the("task-halfway", own.id)["percent"] == 50
            worker.stop()
        finally:
            worker.kill_all()
        listener.the("worker-offline")
    said = [event for envelope in outsider.on("/0.celeryev/task.multi") for event in body_of(envelope)]
    assert "task-succeeded" in {event["type"] for event in said}
    assert [body_of(envelope)["percent"] for envelope in outsider.on("/0.celeryev/task.halfway")] == [50]


@pytest.mark.never_rerun
def test_events_are_published_again_after_a_server_restart_and_none_is_dropped(
    make_redis: Callable[..., RedisServer], speak: Callable[..., EventEmitter]
):
    server = make_redis()
    emitter = speak(server.url(), heartbeat_s=None)
    emitter.start()
    server.kill()
    for number in range(3):
        emitter.note("task-started", 1.0, {"uuid": str(number)})
        emitter.flush()
    with Celeriac("ear", broker=server.url(), set_as_current=False) as app, Listener(app) as listener:
        server.start()
        # Whoever listens must be back before the news are, and the node tries each second.
        eventually(lambda: listener.receiver.is_listening or listener.events)
        emitter.note("task-started", 1.0, {"uuid": "last"})
        emitter.flush()
        listener.the("task-started", "last")
    assert emitter.dropped == 0


def test_events_are_filtered_by_type_without_fanout_patterns(redis_url: str, outsider: Outsider):
    options = {"fanout_patterns": False}
    app = Celeriac("one", broker=redis_url, broker_transport_options=options, set_as_current=False)
    with app, Listener(app, "task.failed") as listener:
        eventually(lambda: listener.receiver.is_listening)
        dispatcher = app.events.Dispatcher(hostname="w1@h")
        for kind in ("worker-online", "task-started", "task-failed"):
            dispatcher.send(kind, uuid="a")
        listener.the("task-failed")
        assert [event["type"] for event in listener.events] == ["task-failed"]
    assert len(eventually(lambda: outsider.on("/0.celeryev"))) == 3
