"""What a node tells, and that telling it never costs the node anything."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.times.clock import SystemClock
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac.events.messages import Event, decode_events
from celeriac.worker.config import EventOptions
from celeriac.worker.events.emitter import WAITING_MAX, EventEmitter
from support.waiting import eventually


class Air:
    """A bus that only carries; while `away` is set, it fails."""

    def __init__(self) -> None:
        self.letters: list[tuple[str, bytes]] = []
        self.away = False
        self.tries = 0

    def publish_topic(self, topic: str, data: bytes) -> int | None:
        self.tries += 1
        if self.away:
            raise BrokerUnavailable("away")
        self.letters.append((topic, data))
        return None

    def subscribe(self, topics: Sequence[str]) -> Any:
        raise NotImplementedError

    @property
    def events(self) -> list[Event]:
        return [event for _, data in list(self.letters) for event in decode_events(data)]

    def of(self, kind: str) -> list[Event]:
        return [event for event in self.events if event["type"] == kind]


@pytest.fixture
def air() -> Air:
    return Air()


@pytest.fixture
def make(air: Air) -> Iterator[Callable[..., EventEmitter]]:
    made: list[EventEmitter] = []

    def make_one(**options: Any) -> EventEmitter:
        emitter = EventEmitter(
            "w1@h", EventOptions(version="9.9", **options), air, LogicalClock(), SystemClock(), lambda: (3, 42)
        )
        made.append(emitter)
        return emitter

    yield make_one
    for emitter in made:
        emitter.stop()


def test_a_worker_sends_online_heartbeat_and_offline_events(air: Air, make: Callable[..., EventEmitter]):
    emitter = make(heartbeat_s=0.02)
    emitter.start()
    eventually(lambda: len(air.of("worker-heartbeat")) >= 2)
    emitter.stop()
    assert air.letters[0][0] == "celeryev/worker.online"
    assert air.letters[-1][0] == "celeryev/worker.offline"
    (online,) = air.of("worker-online")
    assert set(online) == {
        *("type", "hostname", "timestamp", "utcoffset", "pid", "clock"),
        *("freq", "active", "processed", "loadavg", "sw_ident", "sw_ver", "sw_sys"),
    }
    assert (online["hostname"], online["pid"], online["freq"]) == ("w1@h", os.getpid(), 0.02)
    assert (online["active"], online["processed"], online["sw_ver"]) == (3, 42, "9.9")
    assert len(online["loadavg"]) == 3
    clocks = [event["clock"] for event in air.events]
    assert clocks == sorted(set(clocks))


def test_events_of_tasks_leave_together_as_a_list(air: Air, make: Callable[..., EventEmitter]):
    emitter = make(heartbeat_s=None)
    emitter.start()
    for number in range(250):
        emitter.note("task-started", 1.0, {"uuid": str(number)})
    emitter.flush()
    eventually(lambda: len(air.events) == 250)
    assert {topic for topic, _ in air.letters} == {"celeryev/task.multi"}
    assert [event["uuid"] for event in air.events] == [str(number) for number in range(250)]
    assert len(air.letters) < 10


def test_nothing_is_sent_without_heartbeats_and_task_events(air: Air, make: Callable[..., EventEmitter]):
    emitter = make(heartbeat_s=None)
    emitter.start()
    emitter.stop()
    assert air.tries == 0


def test_a_requested_heartbeat_is_sent_at_once(air: Air, make: Callable[..., EventEmitter]):
    emitter = make(heartbeat_s=None)
    emitter.start()
    emitter.beat()
    (event,) = eventually(lambda: air.of("worker-heartbeat"))
    assert event["freq"] == 5
    assert not {"active", "processed", "loadavg"} & set(event)


def test_a_heartbeat_requested_while_task_events_are_gathered_is_sent(air: Air, make: Callable[..., EventEmitter]):
    emitter = make(heartbeat_s=None)
    emitter.start()

    emitter.note("task-started", 1.0, {"uuid": "1"})
    emitter.flush()
    time.sleep(0.005)  # the emitter now waits for further events of tasks
    emitter.beat()

    eventually(lambda: air.of("worker-heartbeat"))


def test_events_buffered_during_an_outage_are_sent_in_order_afterwards(air: Air, make: Callable[..., EventEmitter]):
    emitter = make(heartbeat_s=None)
    air.away = True
    emitter.start()
    for number in range(5):
        emitter.note("task-started", 1.0, {"uuid": str(number)})
        emitter.flush()
        eventually(lambda: air.tries > 0)
    air.away = False
    eventually(lambda: len(air.events) == 5)
    assert [event["uuid"] for event in air.events] == ["0", "1", "2", "3", "4"]
    assert emitter.dropped == 0


@pytest.mark.slow
def test_the_oldest_events_beyond_the_buffer_are_dropped_and_counted(
    air: Air, make: Callable[..., EventEmitter], caplog: pytest.LogCaptureFixture
):
    emitter = make(heartbeat_s=None)
    for number in range(WAITING_MAX + 7):
        emitter.note("task-started", 1.0, {"uuid": str(number)})
    assert emitter.dropped == 7
    emitter.start()
    emitter.flush()
    eventually(lambda: len(air.events) == WAITING_MAX)
    assert air.events[0]["uuid"] == "7"
    eventually(lambda: "7 events were lost" in caplog.text)


def test_an_unencodable_event_does_not_affect_other_events(air: Air, make: Callable[..., EventEmitter]):
    emitter = make(heartbeat_s=None)
    emitter.start()
    emitter.note("task-odd", 1.0, {"uuid": object()})
    emitter.flush()
    eventually(lambda: emitter.dropped == 1)
    emitter.note("task-started", 1.0, {"uuid": "a"})
    emitter.flush()
    eventually(lambda: air.of("task-started"))


def test_stop_returns_while_the_broker_is_down(air: Air, make: Callable[..., EventEmitter]):
    emitter = make(heartbeat_s=0.01)
    air.away = True
    emitter.start()
    eventually(lambda: air.tries > 0)
    emitter.stop()
    assert not [thread for thread in threading.enumerate() if thread.name == "emitter" and thread.is_alive()]
