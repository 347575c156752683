"""The thread for user code, and what steps can do with it in an embedded worker."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from datetime import datetime, timezone

import pytest

from celeriac import Celeriac
from celeriac.bootsteps import ConsumerStep, MessageConsumer, StartStopStep
from celeriac.testing import start_worker
from celeriac.worker.bootsteps.hub import NOTIFICATIONS_MAX, Hub
from support.waiting import eventually


@pytest.fixture
def hub() -> Iterator[Hub]:
    made = Hub()
    yield made
    made.stop()


@pytest.fixture
def app(request) -> Iterator[Celeriac]:
    with Celeriac(broker=f"memory://{request.node.originalname}", set_as_current=False) as made:
        yield made


def test_timers_run_in_order_of_time_unless_cancelled(hub):
    calls = []
    hub.timer.call_after(0.02, calls.append, ["later"])
    hub.timer.call_after(0.01, calls.append, ["cancelled"]).cancel()
    hub.timer.call_at(datetime(2000, 1, 1, tzinfo=timezone.utc), calls.append, ["past"])
    hub.start(lambda: None)
    eventually(lambda: "later" in calls)
    assert calls == ["past", "later"]


def test_a_repeated_call_survives_its_exception_and_system_exit_stops_the_worker(hub, caplog):
    errors, exited = [SystemExit(), KeyError("first")], threading.Event()

    def fail():
        if errors:
            raise errors.pop()

    hub.start(exited.set)
    hub.call_repeatedly(0.001, fail)
    eventually(exited.is_set)
    assert "fail raised KeyError('first')" in caplog.text


def test_a_reader_is_called_when_its_socket_has_data(hub):
    got = []
    ours, theirs = socket.socketpair()
    with ours, theirs:
        hub.start(lambda: None)
        hub.add_reader(ours, lambda: (got.append(ours.recv(10)), hub.remove(ours)))
        theirs.send(b"hello")
        eventually(lambda: got)
        hub.submit(list).result()
    assert got == [b"hello"]


def test_notifications_beyond_the_limit_are_dropped_with_one_warning(hub, caplog):
    calls = []
    for number in range(NOTIFICATIONS_MAX + 5):
        hub.notify(calls.append, number)
    hub.start(lambda: None)
    hub.submit(list).result()
    assert calls == list(range(NOTIFICATIONS_MAX))
    assert caplog.text.count("user code cannot keep up") == 1


def test_a_bootstep_that_requires_gossip_is_notified_of_other_workers(app):
    joined = []

    class Neighbours(StartStopStep):
        requires = ("celery.worker.consumer:Gossip",)

        def start(self, consumer):
            consumer.gossip.on.node_join.add(lambda worker: joined.append(worker.hostname))

    app.steps["consumer"].add(Neighbours)
    with start_worker(app, perform_ping_check=False), app.events.default_dispatcher(hostname="other@box") as other:
        eventually(lambda: other.send("worker-heartbeat") or joined)
    assert joined == ["other@box"]


def test_a_bootstep_reads_the_pool_and_stops_the_worker(app):
    seen = []

    class Once(StartStopStep):
        def start(self, worker):
            worker.hub.call_soon(self.look, worker)

        def look(self, worker):
            seen.append((worker.concurrency, worker.pool.num_processes, worker.consumer.qos.value >= 0))
            worker.stop()

        def stop(self, worker):
            seen.append("stopped")

    app.steps["worker"].add(Once)
    with start_worker(app, concurrency=3, perform_ping_check=False):
        eventually(lambda: "stopped" in seen)
    assert seen == [(3, 3, True), "stopped"]


def test_a_consumer_holds_no_more_than_its_prefetch_count_and_can_requeue(app):
    held = []

    class Slow(ConsumerStep):
        def get_consumers(self, channel):
            return [MessageConsumer(channel, "inbox", on_message=held.append, prefetch_count=2)]

    app.steps["consumer"].add(Slow)
    with app.producer_or_acquire() as producer:
        for number in range(3):
            producer.publish(number, "inbox")
    with start_worker(app, perform_ping_check=False):
        eventually(lambda: len(held) >= 2)
        assert app._celeriac.producer.broker().admin.depth(["inbox"])[0].ready == 1
        held[0].requeue()
        held[1].ack()
        eventually(lambda: len(held) == 4)
    assert sorted(message.decode() for message in held) == [0, 0, 1, 2]
