"""`app.events`: telling and hearing within one process."""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BrokerUnavailable, EncodeError
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac.app.events import send_from_task
from celeriac.events.dumper import Dumper, one_line
from celeriac.events.snapshot import Polaroid
from celeriac.events.state import State
from support.waiting import eventually


@pytest.fixture
def app() -> Iterator[Celeriac]:
    with Celeriac("front", broker="memory://events-front", set_as_current=False) as made:
        yield made


class Heard(list[dict[str, Any]]):
    """Events that a receiver hears on a thread."""

    def __init__(self, app: Celeriac, routing_key: str = "#", limit: int | None = None) -> None:
        super().__init__()
        self.receiver = app.events.Receiver(handlers={"*": self.append}, routing_key=routing_key)
        self.thread = threading.Thread(target=self.receiver.capture, args=(limit, None, False), daemon=True)
        self.thread.start()
        deadline = time.monotonic() + 10
        while not self.receiver.is_listening and time.monotonic() < deadline:
            time.sleep(0.001)

    def wait(self, count: int) -> Heard:
        deadline = time.monotonic() + 10
        while len(self) < count and time.monotonic() < deadline:
            time.sleep(0.001)
        assert len(self) >= count
        return self


@pytest.fixture
def hear(app: Celeriac) -> Iterator[Callable[..., Heard]]:
    made: list[Heard] = []

    def one(routing_key: str = "#", limit: int | None = None) -> Heard:
        made.append(Heard(app, routing_key, limit))
        return made[-1]

    yield one
    for heard in made:
        heard.receiver.stop()
        heard.thread.join(10)


def test_a_sent_event_is_received_with_celerys_fields(app: Celeriac, hear: Callable[..., Heard]):
    heard = hear()
    app.events.Dispatcher(hostname="me@h").send("shop-opened", desk=4)
    (event,) = heard.wait(1)
    assert (event["type"], event["hostname"], event["desk"]) == ("shop-opened", "me@h", 4)
    assert {"timestamp", "utcoffset", "pid", "clock", "local_received"} <= set(event)


def test_the_default_dispatcher_uses_the_origin_of_the_process_as_hostname(app: Celeriac, hear: Callable[..., Heard]):
    heard = hear()
    with app.events.default_dispatcher() as dispatcher:
        dispatcher.send("shop-opened")
    assert heard.wait(1)[0]["hostname"] == app._celeriac.producer.origin


def test_a_receiver_gets_only_events_that_match_its_routing_key(app: Celeriac, hear: Callable[..., Heard]):
    failures, workers = hear("task.failed"), hear("worker.#")
    dispatcher = app.events.Dispatcher(buffer_group=("task",))
    dispatcher.send("task-started", uuid="a")
    dispatcher.send("task-failed", uuid="a")
    dispatcher.flush()
    dispatcher.send("worker-online")
    assert [event["type"] for event in failures.wait(1)] == ["task-failed"]
    assert [event["type"] for event in workers.wait(1)] == ["worker-online"]


def test_each_event_goes_to_the_handler_of_its_type(app: Celeriac):
    got: list[tuple[str, str]] = []
    receiver = app.events.Receiver(
        handlers={
            "task-failed": lambda e: got.append(("one", e["type"])),
            "*": lambda e: got.append(("all", e["type"])),
        }
    )
    for kind in ("task-failed", "task-sent"):
        receiver.process(kind, {"type": kind})
    assert got == [("one", "task-failed"), ("all", "task-sent")]


def test_capture_ends_after_so_many_events(app: Celeriac, hear: Callable[..., Heard]):
    heard = hear(limit=2)
    dispatcher = app.events.Dispatcher(buffer_group=("task",), buffer_limit=3)
    for number in range(3):
        dispatcher.send("task-started", uuid=str(number))
    heard.thread.join(10)
    assert not heard.thread.is_alive()
    assert [event["uuid"] for event in heard] == ["0", "1"]


def test_capture_times_out_when_no_event_arrives(app: Celeriac):
    with pytest.raises(TimeoutError, match="no event"):
        app.events.Receiver().capture(timeout=0.05, wakeup=False)


def test_an_exception_in_a_handler_ends_capture(app: Celeriac, hear: Callable[..., Heard]):
    def fails(_event: Any) -> None:
        raise LookupError("mine")

    receiver = app.events.Receiver(handlers={"*": fails})

    def tell() -> None:
        eventually(lambda: receiver.is_listening)
        app.events.Dispatcher().send("shop-opened")

    teller = threading.Thread(target=tell)
    with pytest.raises(LookupError, match="mine"):
        teller.start()
        receiver.capture(timeout=10, wakeup=False)
    teller.join()
    assert not receiver.is_listening


def test_the_receivers_clock_advances_past_that_of_a_worker_event(app: Celeriac):
    receiver = app.events.Receiver()
    _, event = receiver.event_from_message({"type": "worker-online", "hostname": "h", "timestamp": 1.0, "clock": 700})
    assert event["clock"] == 700
    assert app.clock.value == 701
    _, sent = receiver.event_from_message({"type": "task-sent", "hostname": "c", "timestamp": 1.0, "clock": 99_999})
    assert sent["clock"] == 701
    assert app.clock.value == 701


def test_a_disabled_dispatcher_sends_nothing(app: Celeriac, hear: Callable[..., Heard]):
    heard, told = hear(), []
    dispatcher = app.events.Dispatcher(enabled=False)
    dispatcher.on_enabled.add(lambda: told.append("on"))
    dispatcher.on_disabled.add(lambda: told.append("off"))
    dispatcher.send("shop-closed")
    dispatcher.enable()
    dispatcher.send("shop-opened")
    dispatcher.disable()
    dispatcher.send("shop-closed")
    dispatcher.publish("shop-cleaned", {})
    assert [event["type"] for event in heard.wait(2)] == ["shop-opened", "shop-cleaned"]
    assert told == ["on", "off"]


def test_a_dispatcher_sends_only_events_of_its_groups(app: Celeriac, hear: Callable[..., Heard]):
    heard = hear()
    dispatcher = app.events.Dispatcher(groups=["worker"])
    dispatcher.send("task-started", uuid="a")
    dispatcher.send("worker-online")
    assert [event["type"] for event in heard.wait(1)] == ["worker-online"]


class Broken:
    """Surroundings whose bus is away."""

    clock, exchange, origin = LogicalClock(), "celeryev", "me@h"

    def __init__(self) -> None:
        self.away = True
        self.said: list[str] = []

    def bus(self) -> Any:
        if self.away:
            raise BrokerUnavailable("away")
        return self

    def publish_topic(self, topic: str, _data: bytes) -> None:
        self.said.append(topic)


def test_events_are_buffered_while_offline_unless_that_is_disabled():
    from celeriac.events.dispatcher import Dispatcher

    surroundings = Broken()
    dispatcher = Dispatcher(surroundings)
    dispatcher.send("shop-opened")
    surroundings.away = False
    dispatcher.send("shop-closed")
    assert surroundings.said == ["celeryev/shop.opened", "celeryev/shop.closed"]
    surroundings.away = True
    with pytest.raises(BrokerUnavailable):
        Dispatcher(surroundings, buffer_while_offline=False).send("shop-opened")


def test_an_unreachable_broker_does_not_fail_a_task_that_sends_an_event(caplog: pytest.LogCaptureFixture):
    nobody = socket.socket()
    nobody.bind(("127.0.0.1", 0))  # so that nobody else listens there
    address = f"redis://127.0.0.1:{nobody.getsockname()[1]}/0"
    with nobody, Celeriac("away", broker=address, set_as_current=False) as app:
        with caplog.at_level(logging.WARNING, "celeriac.events"):
            send_from_task(app, "task-progress", "w1@h", {"uuid": "a"})
        assert "Could not send a task event" in caplog.text
        with pytest.raises(EncodeError):
            send_from_task(app, "task-progress", "w1@h", {"uuid": "a", "what": object()})


def test_a_directly_called_task_can_send_events(app: Celeriac, hear: Callable[..., Heard]):
    heard = hear()

    @app.task(bind=True)
    def step(self: Any) -> None:
        self.send_event("task-progress", done=1)

    step()
    assert heard.wait(1)[0]["done"] == 1


@pytest.mark.parametrize("in_batch", [False, True])
def test_task_sent_is_emitted_after_the_message_is_published(app: Celeriac, hear: Callable[..., Heard], in_batch: bool):
    app.conf.task_send_sent_event = True

    @app.task
    def add(x: int, y: int) -> int:
        return x + y

    heard = hear("task.sent")
    if in_batch:
        with app.batch():
            ids: Sequence[str] = [add.delay(1, 1).id, add.delay(2, 2).id]
            assert not heard
    else:
        ids = [add.delay(1, 1).id]
    assert [event["uuid"] for event in heard.wait(len(ids))] == ids


async def _send(task: Any) -> str:
    return str((await task.adelay(1, 1)).id)


def test_an_async_send_emits_task_sent(app: Celeriac, hear: Callable[..., Heard]):
    import asyncio

    app.conf.task_send_sent_event = True

    @app.task
    def add(x: int, y: int) -> int:
        return x + y

    heard = hear("task.sent")
    task_id = asyncio.run(_send(add))
    assert [event["uuid"] for event in heard.wait(1)] == [task_id]


def test_task_sent_is_not_emitted_by_default(app: Celeriac, hear: Callable[..., Heard]):
    @app.task
    def add(x: int, y: int) -> int:
        return x + y

    heard = hear()
    add.delay(1, 1)
    app.events.Dispatcher().send("shop-closed")
    assert [event["type"] for event in heard.wait(1)] == ["shop-closed"]


def test_a_camera_keeps_taking_snapshots_after_an_error(caplog: pytest.LogCaptureFixture):
    taken, cleaned = threading.Semaphore(0), threading.Event()

    class Camera(Polaroid):
        clear_after = True

        def on_shutter(self, state: State) -> None:
            taken.release()
            if state.event_count:
                raise LookupError("a bad picture")

        def on_cleanup(self) -> None:
            cleaned.set()

    state = State()
    state.event({"type": "task-succeeded", "uuid": "a", "hostname": "h", "timestamp": 1.0, "local_received": 1.0})
    with Camera(state, freq=0.01, cleanup_freq=0.02):
        for _ in range(3):
            assert taken.acquire(timeout=10)
        assert cleaned.wait(10)
    assert "a bad picture" in caplog.text
    assert not state.tasks


def test_a_camera_obeys_its_max_rate():
    class Camera(Polaroid):
        count = 0

        def on_shutter(self, state: State) -> None:
            self.count += 1

    camera = Camera(State(), maxrate="1/h")
    for _ in range(5):
        camera.shutter()
    assert camera.count == 1
    with pytest.raises(ValueError, match="maxrate is 'often'"):
        Polaroid(State(), maxrate="often")


def test_the_dumper_formats_an_event_as_one_line_without_control_characters():
    dumper = Dumper()
    common = {"hostname": "w1@h", "timestamp": 0.0, "pid": 1, "clock": 1, "utcoffset": 0}
    received = dumper.line(
        {**common, "type": "task-received", "uuid": "a", "name": "t.add", "args": "(1,)", "kwargs": "{}"}
    )
    assert (
        received
        == "w1@h [1970-01-01 00:00:00+00:00] task received: t.add(a) args=(1,) kwargs={} clock=1, pid=1, utcoffset=0"
    )
    failed = dumper.line(
        {**common, "type": "task-failed", "uuid": "a", "exception": "E\x1b[2J", "traceback": "x\ny\nlast"}
    )
    assert "failed: t.add(a)" in failed
    assert "\x1b" not in failed
    assert "traceback=last" in failed
    assert "w1@h" in dumper.line({**common, "type": "worker-online", "freq": 2.0})
    assert "heartbeat" in dumper.line({**common, "type": "worker-heartbeat", "timestamp": 1e300})
    assert one_line("\n") == "''"
