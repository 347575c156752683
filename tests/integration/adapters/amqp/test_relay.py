"""The relay to hold queues: long tasks outlast `consumer_timeout`, and a dead node's tasks return quickly."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from support.scenarios.rabbit import RabbitInspector
from support.scenarios.stage import Stage
from support.servers.rabbit import RabbitServer
from support.servers.vhosts import vhosts_of
from support.waiting import SCALE, eventually
from support.workers import folder, jobs, lines

pytestmark = pytest.mark.slow

__all__ = ["folder", "jobs"]

_CONSUMER_TIMEOUT_MS = 6000
"""RabbitMQ's `consumer_timeout`, checked every second."""
_SHORT_TIMEOUTS = {"consumer_timeout": _CONSUMER_TIMEOUT_MS, "channel_tick_interval": 1000}
_RELAY_S = 2.0
_TTL_S = 1.0
_RESTART_S = 5.0
"""A task whose node was killed runs again within this."""


@pytest.fixture(scope="module")
def short_timeout_server(rabbit_of_stages: RabbitServer) -> Iterator[RabbitServer]:
    """A server with a short `consumer_timeout` for new channels."""
    server = rabbit_of_stages
    # An earlier test may have left the server stopped.
    server.start()
    before = {name: server.evaluate(f"element(2, application:get_env(rabbit, {name})).") for name in _SHORT_TIMEOUTS}
    for name, value in _SHORT_TIMEOUTS.items():
        server.evaluate(f"application:set_env(rabbit, {name}, {value}).")
    yield server
    for name, usual in before.items():
        server.evaluate(f"application:set_env(rabbit, {name}, {usual}).")


on_both_kinds = pytest.mark.parametrize("stage", ["classic", "quorum"], indirect=True)
"""Runs a test with both types for the queue `celery`. The default is classic."""


@pytest.fixture
def stage(
    request: pytest.FixtureRequest,
    short_timeout_server: RabbitServer,
    jobs: ModuleType,
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Stage]:
    """A stage on the server with the short `consumer_timeout`."""
    with vhosts_of(short_timeout_server).lent(has_delays=True) as vhost:
        vhost.declare("celery", x_queue_type=getattr(request, "param", "classic"))
        inspector = RabbitInspector(short_timeout_server, vhost)
        broker, backend = inspector.urls(amqp_relay_s=_RELAY_S, amqp_hold_ttl_s=_TTL_S)
        for name, url in (("CELERIAC_BROKER_URL", broker), ("CELERIAC_RESULT_BACKEND", backend)):
            monkeypatch.setenv(name, url)
        jobs.app.conf.update(broker_url=broker, result_backend=backend)
        new_stage = Stage(jobs, folder, inspector)
        yield new_stage
        new_stage.close()
        print(new_stage.logs())


def start_count(stage: Stage, name: str = "long") -> int:
    """Return the number of task starts recorded in the file `name`."""
    return sum(line.startswith("begin") for line in lines(stage.folder / name))


def is_relayed(stage: Stage) -> bool:
    """Return whether there are unacknowledged messages, and all of them are in hold queues."""
    assert isinstance(stage.inspector, RabbitInspector)
    held = {name for name, details in stage.inspector.queues().items() if details.get("messages_unacknowledged")}
    return bool(held) and all(name.startswith("celeriac.hold.") for name in held)


@pytest.mark.proof_variants("classic")
@pytest.mark.never_rerun
@on_both_kinds
def test_a_task_that_outlasts_the_consumer_timeout_by_far_runs_once(stage: Stage) -> None:
    worker = stage.start("-c", "1")
    sent = stage.jobs.trace.delay(2.5 * _CONSUMER_TIMEOUT_MS / 1000, "long")
    assert sent.get(timeout=60 * SCALE)
    assert start_count(stage) == 1
    assert worker.process.poll() is None
    assert "timed out" not in worker.output()
    eventually(lambda: stage.waiting() == 0)


@pytest.mark.never_rerun
@on_both_kinds
@pytest.mark.proof
def test_a_task_of_a_minute_outlasts_a_consumer_timeout_of_six_seconds_and_runs_once(stage: Stage) -> None:
    worker = stage.start("-c", "1")
    sent = stage.jobs.trace.delay(60.0, "long")
    assert sent.get(timeout=60 + 60 * SCALE)
    assert start_count(stage) == 1
    assert worker.process.poll() is None
    eventually(lambda: stage.waiting() == 0)


@pytest.mark.never_rerun
@pytest.mark.proof
@on_both_kinds
def test_the_task_of_a_killed_node_is_repeated_once_within_seconds(stage: Stage) -> None:
    first = stage.start("-c", "1")
    sent = stage.jobs.hold.delay("long")
    eventually(lambda: start_count(stage) == 1)
    # Wait for two relay intervals, so that the original has been acknowledged.
    threading.Event().wait(2.2 * _RELAY_S)
    stage.start("-c", "1")
    eventually(lambda: is_relayed(stage))
    died_at = time.time()
    first.kill_all()
    eventually(lambda: start_count(stage) == 2, _RESTART_S)
    again_at = (stage.folder / "long").stat().st_mtime
    assert again_at - died_at < _RESTART_S * SCALE
    stage.jobs.let_go(stage.folder / "long")
    assert sent.get(timeout=40 * SCALE)
    assert start_count(stage) == 2
    eventually(lambda: stage.waiting() == 0)


@pytest.mark.never_rerun
def test_tasks_reserved_behind_a_long_task_outlast_the_consumer_timeout_and_run_once(stage: Stage) -> None:
    stage.start("-c", "1", settings=["worker_prefetch_multiplier=8"])
    sent = [stage.jobs.trace.delay(1.5 * _CONSUMER_TIMEOUT_MS / 1000, "long")]
    sent += [stage.jobs.trace.delay() for _ in range(6)]
    assert all(result.get(timeout=60 * SCALE) for result in sent)
    assert start_count(stage) == 1
    assert {len(task_runs) for task_runs in stage.runs().values()} == {1}
    assert len(stage.runs()) == 6


@pytest.mark.never_rerun
@pytest.mark.proof
def test_a_long_task_whose_node_keeps_dying_is_a_dead_letter_and_reserved_tasks_run_once(stage: Stage) -> None:
    poison = stage.jobs.trace.delay(120.0, "long")
    spared = [stage.jobs.trace.delay(0.0) for _ in range(4)]
    for number in range(3):
        worker = stage.start("-c", "1", settings=["worker_prefetch_multiplier=8"])
        eventually(lambda count=number: start_count(stage) > count, 20)
        threading.Event().wait(1.5 * _RELAY_S)
        eventually(lambda: is_relayed(stage))
        worker.kill_all()
    stage.start("-c", "1", settings=["worker_prefetch_multiplier=8"])
    assert all(result.get(timeout=30 * SCALE) for result in spared)
    eventually(lambda: stage.count("dead") == 1, 20)
    assert start_count(stage) == 3
    assert poison.state == "FAILURE"
    assert {len(task_runs) for task_runs in stage.runs().values()} == {1}


@pytest.mark.never_rerun
def test_the_long_tasks_of_a_killed_node_start_again_at_once(stage: Stage) -> None:
    first = stage.start("-c", "3")
    for _ in range(3):
        stage.jobs.hold.delay("long")
    eventually(lambda: start_count(stage) == 3)
    threading.Event().wait(1.5 * _RELAY_S)
    eventually(lambda: is_relayed(stage))
    first.kill_all()
    stage.start("-c", "3")
    eventually(lambda: start_count(stage) == 6, 20)
    stage.jobs.let_go(stage.folder / "long")


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("crash_limit", [2, 3])
def test_a_task_that_kills_its_node_becomes_a_dead_letter(stage: Stage, crash_limit: int) -> None:
    """The test kills each node on which the task "poison" runs."""
    settings = [f"task_crash_limit={crash_limit}"]
    poison = stage.jobs.hold.delay("poison")
    for attempt in range(1, crash_limit + 1):
        worker = stage.start("-c", "2", settings=settings)
        eventually(lambda attempt=attempt: start_count(stage, "poison") == attempt, 20)
        threading.Event().wait(1.5 * _RELAY_S)
        eventually(lambda: is_relayed(stage))
        worker.kill_all()
    stage.start("-c", "2", settings=settings)
    eventually(lambda: poison.state == "FAILURE", 30 * SCALE)
    eventually(lambda: stage.count("dead") == 1, 20)


@pytest.mark.never_rerun
def test_reserved_tasks_of_a_killed_node_are_not_lost_and_count_no_crash(stage: Stage) -> None:
    first = stage.start("-c", "1", settings=["worker_prefetch_multiplier=8"])
    stage.jobs.trace.delay(60.0, "long")
    waited = [stage.jobs.trace.delay(0.0) for _ in range(4)]
    eventually(lambda: start_count(stage) == 1)
    threading.Event().wait(1.5 * _RELAY_S)
    eventually(lambda: is_relayed(stage))
    first.kill_all()
    eventually(lambda: stage.count("ready") == 1 + len(waited), 20)
    broker = stage.jobs.app._celeriac.make_broker()
    broker.open()
    try:
        messages = {entry.message.id: entry.message for entry in broker.admin.peek("celery", 100)}
        crashes = {}

        def has_taken_all() -> bool:
            crashes.update({delivery.message.id: delivery.crashes for delivery in broker.take(["celery"], 100, 1.0)})
            return all(result.id in crashes for result in waited)

        eventually(has_taken_all)
    finally:
        broker.close()
    assert {result.id for result in waited} < set(messages)
    assert {crashes[result.id] for result in waited} == {0}


@pytest.mark.never_rerun
def test_a_task_delayed_beyond_the_consumer_timeout_runs_once(stage: Stage) -> None:
    worker = stage.start("-c", "1")
    sent_at = time.time()
    sent = stage.jobs.trace.apply_async(countdown=1.5 * _CONSUMER_TIMEOUT_MS / 1000)
    assert sent.get(timeout=60 * SCALE)
    ((run,),) = stage.runs().values()
    assert run.at - sent_at >= 1.5 * _CONSUMER_TIMEOUT_MS / 1000
    assert worker.process.poll() is None


def test_hold_queues_of_a_worker_that_stopped_are_empty(stage: Stage) -> None:
    worker = stage.start("-c", "1")
    sent = stage.jobs.trace.delay(1.5 * _RELAY_S, "long")
    assert sent.get(timeout=40 * SCALE)
    assert worker.stop() == 0
    eventually(lambda: stage.waiting() == 0)
