"""Schedulers on RabbitMQ without a state store. They share a clock that the test moves, and each has its own app."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import datetime, timezone
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac.beat import StoreScheduler
from celeriac_conformance.proxy import FaultyProxy
from support.clock import ManualClock
from support.servers.rabbit import Vhost
from support.servers.rabbit_relay import NodeRelay
from support.waiting import SCALE, WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

START = datetime(2027, 1, 4, 12, 0, tzinfo=timezone.utc).timestamp()
LOCK = re.compile(r"\.held\.\w+$")
CELERY_RIGHTS = r"^(celery|amq\.default|celeryev.*|.*\.pidbox)$"


class _Clock(ManualClock):
    @staticmethod
    def placed(options):
        return options


class Fleet:
    """The schedulers of one test. By default each has the entry ``bill``, which is due every second."""

    def __init__(self, vhost: Vhost, folder: Path, stack: ExitStack) -> None:
        self.clock = _Clock(START)
        self._vhost = vhost
        self._folder = folder
        self._stack = stack

    def start(self, file: str, entries: dict | None = None, heartbeat_s: int = 60, **url: object) -> StoreScheduler:
        app = Celeriac("shop", broker=self._vhost.url(**url), backend="disabled", set_as_current=False)
        self._stack.callback(app.close)
        app.conf.update(broker_heartbeat=heartbeat_s, broker_connection_timeout=WAIT_S)
        app._celeriac.times = self.clock
        app.task(name="note", shared=False)(lambda text="": None)
        entries = entries or {"bill": {}}
        app.conf.beat_schedule = {name: {"task": "note", "schedule": 1, **more} for name, more in entries.items()}

        scheduler = StoreScheduler(app, schedule_filename=str(self._folder / file))
        self._stack.callback(scheduler.close)
        scheduler.tick()
        return scheduler

    def stop(self, scheduler: StoreScheduler) -> None:
        scheduler.close()
        scheduler.app.close()

    def run(self, seconds: int, *schedulers: StoreScheduler) -> None:
        for _ in range(seconds):
            self.clock.advance(1)
            for scheduler in schedulers:
                scheduler.tick()

    def sent(self) -> list[int]:
        """Return the due times of the runs that were sent since the last call, in seconds after the start."""
        ids = [message.properties["correlation_id"] for message in self._vhost.take("celery")]
        return sorted(round(int(each[:8] + each[9:13], 16) / 1000 - START) for each in ids)

    def await_free_locks(self) -> None:
        eventually(lambda: not any(map(LOCK.search, self._vhost.names())), WAIT_S)


@pytest.fixture
def fleet(rabbit_vhost: Vhost, tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as stack:
        yield Fleet(rabbit_vhost, tmp_path, stack)


@pytest.fixture
def proxy(rabbit_server) -> Iterator[FaultyProxy]:
    with FaultyProxy(("127.0.0.1", rabbit_server.port)) as faulty_proxy:
        yield faulty_proxy


def logged(caplog, action: str) -> list[str]:
    return [record.getMessage() for record in caplog.records if getattr(record, "action", "") == action]


def vanish(proxy: FaultyProxy, scheduler: StoreScheduler) -> None:
    """End a scheduler's connection without telling the server."""
    for pair in proxy.pairs:
        pair.stall()
    connection = scheduler.app._celeriac.producer.broker().publish_connection
    connection.leave(connection.endpoint, "the network has failed")


def test_each_run_is_sent_once_whether_or_not_the_schedulers_share_a_file(fleet):
    first, twin, other = fleet.start("a"), fleet.start("a"), fleet.start("b")
    fleet.run(2, first, twin, other)
    fleet.run(2, other, twin, first)
    fleet.stop(first)
    fleet.run(2, other, twin)
    fleet.run(2, twin, other)
    assert fleet.sent() == [*range(1, 9)]


def test_entries_that_differ_are_all_sent(fleet):
    schedulers = [fleet.start(region, {"bill": {}, "report": {"args": [region]}}) for region in ("eu", "us")]
    fleet.run(2, *schedulers)
    assert fleet.sent() == [1, 1, 1, 2, 2, 2]


def test_a_scheduler_that_drops_an_entry_leaves_it_to_the_others(fleet):
    first, second = fleet.start("a"), fleet.start("b")
    fleet.run(2, first, second)
    first.merge_inplace({})
    fleet.run(2, first, second)
    assert fleet.sent() == [1, 2, 3, 4]


def test_only_the_last_sender_makes_up_missed_runs(fleet, caplog):
    entries = {"bill": {"missed": "all"}}
    schedulers = fleet.start("a", entries), fleet.start("b", entries)
    fleet.run(2, *schedulers)
    for scheduler in schedulers:
        fleet.stop(scheduler)
    fleet.run(3)

    fleet.start("b", entries)
    assert fleet.sent() == [1, 2]
    assert "the 3 runs due from 2027-01-04T12:00:03+00:00 to" in logged(caplog, "beat.missed")[0]
    fleet.start("a", entries)
    assert fleet.sent() == [3, 4, 5]


@pytest.mark.parametrize("schedule_s", [1, 3], ids=["at the next run", "between runs"])
def test_the_successor_of_a_vanished_host_names_the_runs_that_it_has_left_out(fleet, proxy, caplog, schedule_s):
    entries = {"bill": {"schedule": schedule_s}}
    heartbeat_s = round(SCALE)
    holder = fleet.start("a", entries, heartbeat_s, port=proxy.port)
    successor = fleet.start("b", entries, heartbeat_s)
    fleet.run(schedule_s, holder, successor)
    proxy.black_hole()
    fleet.run(schedule_s, successor)

    if schedule_s == 1:
        fleet.await_free_locks()
        fleet.run(1, successor)
    else:
        eventually(lambda: successor.tick() and logged(caplog, "beat.taken_over"), WAIT_S)
        fleet.run(schedule_s, successor)

    assert fleet.sent() == [schedule_s, 3 * schedule_s]
    (warning,) = logged(caplog, "beat.taken_over")
    assert f"2027-01-04T12:00:0{2 * schedule_s}+00:00" in warning


def test_a_run_is_not_named_if_its_holder_has_outlived_it(fleet, caplog):
    holder, successor = fleet.start("a"), fleet.start("b", heartbeat_s=1)
    fleet.run(1, holder, successor)
    time.sleep(successor.app._celeriac.producer.broker().connection_locks().release_delay_s())
    successor.tick()
    fleet.stop(holder)
    fleet.await_free_locks()
    fleet.run(1, successor)
    assert (fleet.sent(), logged(caplog, "beat.taken_over")) == ([1, 2], [])


@pytest.mark.parametrize("restarts", [False, True], ids=["reconnection", "restart"])
def test_a_lone_scheduler_sends_every_run_while_the_server_keeps_its_old_lock(fleet, proxy, restarts):
    scheduler = fleet.start("a", port=proxy.port)
    fleet.run(2, scheduler)
    vanish(proxy, scheduler)
    if restarts:
        scheduler = fleet.start("a")

    fleet.run(2, scheduler)
    assert fleet.sent() == [1, 2, 3, 4]

    proxy.reset()
    other = fleet.start("b")
    fleet.run(2, scheduler, other)
    assert fleet.sent() == [5, 6]


def test_a_lone_scheduler_sends_every_run_while_a_cluster_creates_no_queue(fleet, rabbit_server, caplog):
    with closing(NodeRelay(rabbit_server.port)) as node:
        node.endless_queue = b".held."
        scheduler = fleet.start("a", port=node.port)
        scheduler.app.conf.broker_connection_timeout = 2 * SCALE
        fleet.run(3, scheduler)
        assert fleet.sent() == [1, 2, 3]
    assert len(logged(caplog, "beat.no_locks")) == 1


def test_a_user_without_the_permission_is_warned_and_sends_every_run(fleet, rabbit_vhost, last_cleanup, caplog):
    server, user = rabbit_vhost.server, f"narrow-{rabbit_vhost.name}"
    server.make_user(user)
    last_cleanup.callback(server.drop_user, user)
    server.allow(user, rabbit_vhost.name, CELERY_RIGHTS, CELERY_RIGHTS, CELERY_RIGHTS)

    fleet.run(3, fleet.start("a", user=user))

    assert fleet.sent() == [1, 2, 3]
    (warning,) = logged(caplog, "beat.no_locks")
    assert "lacks the permission configure" in warning
