"""Workers and clients recover from resource alarms, forced closes and deleted queues."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import pytest

from celeriac.exceptions import CeleriacError, OperationalError
from celeriac_conformance.proxy import FaultyProxy
from support.scenarios.rabbit import RabbitInspector
from support.scenarios.stage import (
    Background,
    Stage,
    empty_stage,
    inspector,
    on_rabbitmq_with_redis,
    on_rabbitmq_with_rpc,
)
from support.servers.rabbit import RabbitError, RabbitServer
from support.waiting import SCALE, eventually
from support.workers import folder, jobs

pytestmark = pytest.mark.slow

__all__ = ["empty_stage", "folder", "inspector", "jobs"]

RESUME_S = 5.0


def rabbit(stage: Stage) -> RabbitInspector:
    """The inspector of the stage."""
    assert isinstance(stage.inspector, RabbitInspector)
    return stage.inspector


class Sender:
    """Sends tasks in the background, and records the confirmed ids, the errors and the slowest call."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self.taken: list[str] = []
        self.refused: list[OperationalError] = []
        self.longest_s = 0.0
        self._background = Background(self._send, lambda: 0.02)

    def _send(self) -> None:
        began_at = time.monotonic()
        try:
            self.taken.append(self._stage.jobs.trace.apply_async((0.01,), retry=False).id)
        except OperationalError as exc:
            self.refused.append(exc)
        self.longest_s = max(self.longest_s, time.monotonic() - began_at)

    def stop(self) -> None:
        """Stop sending, and re-raise any unexpected error."""
        self._background.stop()


@contextmanager
def busy(stage: Stage, workers: int = 2) -> Iterator[Sender]:
    """Send and run tasks during the block. Then check that every confirmed task ran and no worker exited."""
    for _ in range(workers):
        stage.start("-c", "2", settings=["broker_connection_timeout=2"])
    sender = Sender(stage)
    try:
        eventually(lambda: len(stage.runs()) > 5, 20)
        yield sender
    finally:
        sender.stop()
    stage.await_final(sender.taken, 60)
    assert set(sender.taken) <= set(stage.runs())
    assert all(worker.process.poll() is None for worker in stage.workers)
    assert "Traceback" not in stage.logs(), stage.logs()


def resumed(stage: Stage) -> None:
    """Wait until another task starts."""
    now = time.time()
    eventually(lambda: any(run.at > now for task_runs in stage.runs().values() for run in task_runs[-1:]), RESUME_S)


@pytest.mark.never_rerun
@on_rabbitmq_with_rpc
def test_no_task_is_lost_when_the_server_closes_consumer_channels(stage: Stage):
    with busy(stage):
        for _ in range(3):
            rabbit(stage).close_channels()
            resumed(stage)


@pytest.mark.never_rerun
@pytest.mark.proof
@on_rabbitmq_with_rpc
def test_no_task_is_lost_when_an_administrator_closes_connections(stage: Stage):
    inspector = rabbit(stage)
    with busy(stage):
        closed = 0
        for _ in range(3):
            closed += eventually(inspector.vhost.close_connections, 10)
            resumed(stage)
        assert closed >= 3


@pytest.mark.never_rerun
@on_rabbitmq_with_redis
def test_a_deleted_queue_is_declared_again_and_consumed(stage: Stage):
    inspector = rabbit(stage)
    for _ in range(2):
        stage.start("-c", "1")
    for _ in range(3):
        stage.await_final([stage.jobs.trace.delay().id], 20)
        inspector.vhost.delete("celery")
        inspector.await_consumers(2, RESUME_S * SCALE + 2)
        sent = stage.jobs.trace.delay()
        stage.await_final([sent.id], RESUME_S)
    assert all(worker.process.poll() is None for worker in stage.workers)


@contextmanager
def disk_alarm(server: RabbitServer) -> Iterator[None]:
    """Raise the disk alarm, which blocks publishers, until the context exits."""
    server.evaluate('rabbit_disk_monitor:set_disk_free_limit("900000GB").')
    try:
        eventually(lambda: "disk" in server.alarms(), 20)
        yield
    finally:
        server.evaluate('rabbit_disk_monitor:set_disk_free_limit("10MB").')


ALARMS: dict[str, Callable[[RabbitServer], AbstractContextManager[None]]] = {
    "memory": RabbitServer.short_of_memory,
    "disk": disk_alarm,
}


@pytest.mark.proof
@on_rabbitmq_with_redis
@pytest.mark.parametrize("alarm", sorted(ALARMS))
def test_workers_drain_the_queue_during_an_alarm_and_publishes_fail_in_time(stage: Stage, alarm: str):
    inspector, jobs = rabbit(stage), stage.jobs
    worker = stage.start("-c", "1")
    waiting = [jobs.trace.delay(0.2).id for _ in range(15)]
    eventually(stage.runs, 10)
    # Reconnect the publisher with a short timeout before the alarm starts.
    jobs.app._celeriac.producer.close()
    jobs.app.conf.update(broker_connection_timeout=1)
    waiting.append(eventually(lambda: _sent(stage), 20).id)
    with ALARMS[alarm](inspector.server):
        refusals: list[str] = []
        for _ in range(4):
            began_at = time.monotonic()
            with pytest.raises(OperationalError) as caught:
                jobs.trace.apply_async(retry=False)
            assert time.monotonic() - began_at < 1.0 + 0.5 * SCALE
            refusals.append(str(caught.value))
        assert any(re.search(r"alarm|blocked", refusal) for refusal in refusals), refusals
        stage.await_final(waiting, 20)
    sent = eventually(lambda: _sent(stage), RESUME_S + 5)
    stage.await_final([sent.id], RESUME_S + 5)
    assert worker.process.poll() is None


def _sent(stage: Stage) -> Any:
    try:
        return stage.jobs.trace.delay()
    except CeleriacError:
        return None


@pytest.mark.never_rerun
@pytest.mark.proof
@on_rabbitmq_with_rpc
def test_an_alarm_that_comes_and_goes_loses_nothing(stage: Stage):
    inspector = rabbit(stage)
    with busy(stage):
        for _ in range(2):
            with inspector.server.short_of_memory():
                threading.Event().wait(3.0)
            resumed(stage)


@pytest.mark.never_rerun
@on_rabbitmq_with_redis
def test_redelivered_messages_are_processed_during_a_memory_alarm(stage: Stage):
    """The alarm blocks copies to hold queues, and after a server crash the whole backlog may be redelivered."""
    inspector = rabbit(stage)
    waiting = [stage.jobs.trace.delay().id for _ in range(15)]
    eventually(lambda: len(inspector.vhost.look("celery")) == len(waiting))
    with inspector.server.short_of_memory():
        stage.start("-c", "1")
        eventually(lambda: set(stage.runs()) == set(waiting), 30)


@pytest.mark.proof
@on_rabbitmq_with_redis
def test_a_worker_started_before_its_server_consumes_when_the_server_is_up(stage: Stage):
    inspector = rabbit(stage)
    inspector.server.stop()
    worker = stage.begin("-c", "1")
    threading.Event().wait(3.0)
    assert worker.process.poll() is None
    inspector.server.start()
    sent = eventually(lambda: _sent(stage), 10)
    stage.await_final([sent.id], RESUME_S + 10)


@on_rabbitmq_with_redis
def test_a_worker_restarts_under_the_same_name_while_its_old_connections_are_half_open(stage: Stage):
    """The dead worker's connections still own its exclusive queues. The new worker must answer pings and run tasks."""
    inspector = rabbit(stage)
    with FaultyProxy(("127.0.0.1", inspector.server.port)) as proxy:
        # The server requeues the dead worker's deliveries after two missed heartbeats.
        broker, backend = inspector.urls(port=proxy.port, heartbeat=3)
        environment = {"CELERIAC_BROKER_URL": broker, "CELERIAC_RESULT_BACKEND": backend}
        first = stage.start("-c", "1", "-n", "same@here", environment=environment)
        stage.await_final([stage.jobs.trace.delay().id], 20)
        # Keep the server from seeing the connections close.
        proxy.stall()
        first.kill_all()
        second = stage.start("-c", "1", "-n", "same@here")
        assert stage.command_json("inspect", "ping", "-d", "same@here", "-t", "20")
        stage.await_final([stage.jobs.trace.delay().id for _ in range(4)], 20)
        assert second.process.poll() is None


@on_rabbitmq_with_redis
def test_a_worker_resumes_after_its_virtual_host_is_recreated(stage: Stage):
    inspector = rabbit(stage)
    worker = stage.start("-c", "1")
    stage.await_final([stage.jobs.trace.delay().id], 20)
    inspector.vhost.drop()
    threading.Event().wait(1.0)
    try:
        inspector.server.make_vhost(inspector.vhost.name)
    except RabbitError as exc:
        pytest.fail(str(exc))
    sent = eventually(lambda: _sent(stage), 20)
    stage.await_final([sent.id], RESUME_S + 10)
    assert worker.process.poll() is None
