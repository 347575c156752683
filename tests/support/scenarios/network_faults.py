"""Network faults (resets, stalls and black holes) and server restarts."""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from statistics import median
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac.exceptions import CeleriacError, OperationalError
from celeriac.exceptions import TimeoutError as ResultTimeout
from celeriac_conformance.proxy import FaultyProxy
from support.scenarios.inspectors import RedisInspector
from support.scenarios.rabbit import RabbitInspector
from support.scenarios.stage import Background, Stage
from support.servers.rabbit import RabbitServer
from support.servers.redis import RedisServer
from support.waiting import SCALE, eventually
from support.workers import lines

_TASKS_PER_S_MIN = 50
"""A lower bound on throughput, for tasks of 10 ms on four slots."""
RESUME_S = 5.0


@pytest.fixture
def proxy(inspector: Any) -> Iterator[FaultyProxy]:
    """A proxy that injects faults between the stage and its server."""
    with FaultyProxy(("127.0.0.1", inspector.server.port)) as faulty_proxy:
        yield faulty_proxy


def served(stage: Stage) -> RedisInspector | RabbitInspector:
    """The inspector of a stage whose broker is a server."""
    assert isinstance(stage.inspector, (RedisInspector, RabbitInspector))
    return stage.inspector


class FaultInjection:
    """A stage whose workers and client reach the server through a fault proxy."""

    def __init__(self, stage: Stage, proxy: FaultyProxy) -> None:
        inspector = served(stage)
        self.stage = stage
        self.proxy = proxy
        self.server = inspector.server
        broker, backend = inspector.urls(port=proxy.port)
        self.environment = {"CELERIAC_BROKER_URL": broker, "CELERIAC_RESULT_BACKEND": backend}
        stage.jobs.app.conf.update(broker_url=broker, result_backend=backend, broker_connection_timeout=2)

    def faults(self, chance: random.Random, longest_s: float) -> dict[str, Callable[[], float]]:
        """Return functions by name, each of which injects a fault and returns its duration in seconds."""

        def lasting() -> float:
            return chance.uniform(0.1, 1.0) * longest_s

        def restart() -> float:
            self.server.kill()
            pause_s = min(lasting(), 3.0)
            _sleep(pause_s)
            _start_again(self.server)
            return pause_s

        def reset() -> float:
            self.proxy.reset()
            return 0.0

        def stall() -> float:
            return self._for_a_while(self.proxy.stall, lasting())

        def black_hole() -> float:
            return self._for_a_while(self.proxy.black_hole, lasting())

        def freeze() -> float:
            pause_s = lasting()
            self.server.freeze()
            try:
                _sleep(pause_s)
            finally:
                self.server.thaw()
            return pause_s

        return {"restart": restart, "reset": reset, "stall": stall, "black hole": black_hole, "freeze": freeze}

    def _for_a_while(self, begin: Callable[[], object], lasts_s: float) -> float:
        begin()
        try:
            _sleep(lasts_s)
        finally:
            self.proxy.heal()
        return lasts_s


def _start_again(server: RedisServer | RabbitServer) -> None:
    if isinstance(server, RedisServer):
        server.mend_log()
    server.start()


def _sleep(seconds: float) -> None:
    threading.Event().wait(seconds)


def network_faults_lose_nothing(stage: Stage, proxy: FaultyProxy, *, faults: int, longest_s: float, seed: int) -> None:
    """Inject restarts, resets, stalls, black holes and freezes in turn while tasks are sent and run.

    Workers resume within `RESUME_S` of each fault. Every confirmed task runs, and no result is recorded twice.
    """
    scene = FaultInjection(stage, proxy)
    stage.open_audit_log()
    for _ in range(2):
        stage.start("-c", "2", settings=["broker_connection_timeout=2"], environment=scene.environment)
    chance = random.Random(seed)
    kinds = scene.faults(chance, longest_s)
    # Use every kind of fault before repeating any.
    order = [name for _ in range(0, faults, len(kinds)) for name in chance.sample(sorted(kinds), len(kinds))][:faults]
    confirmed: list[str] = []
    refused: list[BaseException] = []

    def send() -> None:
        try:
            confirmed.append(stage.jobs.trace.apply_async((0.01,), retry=False).id)
        except OperationalError as exc:
            refused.append(exc)

    background = Background(send, lambda: 0.02)
    late: list[str] = []
    pauses_s: list[float] = []
    try:
        eventually(lambda: len(stage.runs()) > 5, 20)
        for number, name in enumerate(order):
            lasted_s = kinds[name]()
            ended_at = time.time()
            # Wait for a run that starts after the fault has ended.
            eventually(
                lambda at=ended_at: any(run.at > at for task_runs in stage.runs().values() for run in task_runs[-1:]),
                RESUME_S + 20,
            )
            took_s = time.time() - ended_at
            pauses_s.append(took_s)
            if took_s > RESUME_S * SCALE:
                late.append(f"{number} ({name} of {lasted_s:.1f} s): {took_s:.1f} s")
    finally:
        background.stop()
    print(f"work went on after a median of {median(pauses_s):.1f} s, after {max(pauses_s):.1f} s at worst")
    assert not late, "work was taken up late: " + "; ".join(late)
    # Allow time for the backlog that built up during the faults.
    within_s = 60 + stage.waiting() / _TASKS_PER_S_MIN
    if stage.inspector.has_audit_log:
        stage.await_final(confirmed, within_s)
    else:
        # An rpc result in transit is lost when the server dies, so check the runs instead.
        eventually(lambda: stage.waiting() == 0 and set(confirmed) <= set(stage.runs()), within_s)
    runs, finals = stage.runs(), stage.finals()
    assert set(confirmed) <= set(runs)
    # The audit log misses writes while it reconnects after a restart, so a task may have no entry.
    assert all(len(finals[task_id]) <= 1 for task_id in confirmed)
    # RabbitMQ requeues a lost connection's deliveries immediately, so two runs may overlap there.
    for task_runs in () if stage.inspector.may_repeat else runs.values():
        for run, following in pairwise(task_runs):
            assert run.ended_at is None or run.ended_at <= following.at, (run, following)
    assert all(worker.process.poll() is None for worker in stage.workers)
    stage.assert_sound()


def sending_to_a_dead_server_fails_in_time(
    stage: Stage, *, calls: int, timeout_s: float, late_s: float | None = None
) -> None:
    """While the server is down, every send raises OperationalError in time, without mentioning results.

    This also holds for an app that has never connected. Sends succeed again after a restart.
    """
    server, jobs = served(stage).server, stage.jobs
    broker, backend = served(stage).urls()
    within_s = timeout_s + (0.2 * timeout_s + 0.3 if late_s is None else late_s) * SCALE
    jobs.app.conf.update(broker_connection_timeout=timeout_s)
    fresh = Celeriac("fresh", broker=broker, backend=backend, broker_connection_timeout=timeout_s)
    _send_with_retries(jobs.noop.delay)
    server.kill()
    for number in range(calls):
        for app in (jobs.app, fresh):
            began_at = time.monotonic()
            with pytest.raises(OperationalError) as caught:
                app.send_task("jobs.noop", ignore_result=bool(number % 2))
            assert time.monotonic() - began_at < within_s, f"call {number}"
            assert "result" not in str(caught.value).lower(), caught.value
    _start_again(server)
    # A server that has just started may need longer than the short timeout.
    again = _send_with_retries(lambda: jobs.trace.delay(0.0))
    stage.start("-c", "1")
    stage.await_final([again.id], 20)
    fresh.close()


def confirmed_tasks_survive_the_death_of_the_server(stage: Stage, *, rounds: int, seed: int) -> None:
    """The server is killed in mid-burst: every task whose `delay()` returned is there when it comes back."""
    server, jobs = served(stage).server, stage.jobs
    chance = random.Random(seed)
    jobs.app.conf.update(broker_connection_timeout=1)
    confirmed: set[str] = set()

    def kill_at(count: int) -> None:
        deadline = time.monotonic() + 30 * SCALE
        while len(confirmed) < count and time.monotonic() < deadline:
            _sleep(0.001)
        server.kill()

    for _ in range(rounds):
        death = threading.Thread(target=kill_at, args=(len(confirmed) + chance.randrange(20, 200),))
        death.start()
        while death.is_alive():
            with suppress(OperationalError):
                confirmed.add(jobs.noop.apply_async(retry=False).id)
        _start_again(server)
    # The short timeout was for the sends. A server that has just started may need longer.
    jobs.app.conf.update(broker_connection_timeout=20 * SCALE)
    broker = jobs.app._celeriac.make_broker()
    broker.open()
    stored = [waiting.message.id for waiting in broker.admin.peek("celery", 10_000_000)]
    broker.close()
    assert confirmed <= set(stored), f"{len(confirmed - set(stored))} of {len(confirmed)} are gone"
    assert len(stored) == len(set(stored)), "a task was stored twice"
    assert len(confirmed) > 10 * rounds


def a_cut_between_the_end_of_a_task_and_its_acknowledgement_counts_once(
    stage: Stage, proxy: FaultyProxy, *, rounds: int
) -> None:
    """Cut the connection between a task's end and its acknowledgement.

    One completion is recorded, and runs do not overlap.
    """
    scene = FaultInjection(stage, proxy)
    stage.open_audit_log()
    worker = stage.start("-c", "1", settings=["worker_lease_s=2"], environment=scene.environment)
    ids: list[str] = []
    for number in range(rounds):
        sent = stage.jobs.trace.delay(0.3)
        ids.append(sent.id)
        eventually(lambda task_id=sent.id: task_id in stage.runs(), 20)
        # Block traffic in both directions, so that the task ends unacknowledged.
        proxy.stall() if number % 2 else proxy.black_hole()
        eventually(lambda task_id=sent.id: stage.runs()[task_id][0].ended_at, 20)
        _sleep(0.1 * number)
        proxy.reset()
        proxy.heal()
        stage.await_final([sent.id], 20)
    finals = stage.finals()
    assert {len(finals[task_id]) for task_id in ids} == {1}
    stage.assert_never_two_at_a_time()
    assert worker.process.poll() is None


def every_wait_ends(stage: Stage, proxy: FaultyProxy, *, waits: int, threads: int, seed: int) -> None:
    """While connections are reset at random, each `get` returns its result or times out on schedule."""
    scene = FaultInjection(stage, proxy)
    stage.start("-c", "2", environment=scene.environment)
    jobs, chance = stage.jobs, random.Random(seed)
    assert jobs.add.delay(1, 1).get(timeout=10 * SCALE) == 2
    trouble: list[str] = []
    numbers = iter(range(waits))

    def wait_for_some() -> None:
        for number in numbers:
            never = number % 10 == 9
            timeout_s = 0.3 if never else 20 * SCALE
            began_at = time.monotonic()
            try:
                if never:
                    value: object = jobs.app.AsyncResult(f"never-sent-{number}").get(timeout=timeout_s)
                else:
                    value = _send_with_retries(lambda number=number: jobs.add.delay(number, 1)).get(timeout=timeout_s)
            except ResultTimeout:
                took_s = time.monotonic() - began_at
                if not never or took_s > 0.3 + 3.0 * SCALE:
                    trouble.append(f"{number}: timed out after {took_s:.2f} s")
            except CeleriacError as exc:
                trouble.append(f"{number}: {exc!r}")
            else:
                if value != number + 1:
                    trouble.append(f"{number}: {value!r}")

    background = Background(proxy.reset, lambda: chance.uniform(0.05, 0.4))
    crowd = [threading.Thread(target=wait_for_some, daemon=True) for _ in range(threads)]
    try:
        for thread in crowd:
            thread.start()
        for thread in crowd:
            thread.join((waits / 20 + 60) * SCALE)
        hung = [thread for thread in crowd if thread.is_alive()]
    finally:
        background.stop()
    assert not hung, f"{len(hung)} waits hang\n{stage.logs()}"
    assert not trouble, trouble[:10]


def _send_with_retries(send: Callable[[], Any]) -> Any:
    """Retry a send until the broker accepts it, where sending is not under test."""
    deadline = time.monotonic() + 20 * SCALE
    while True:
        try:
            return send()
        except OperationalError:
            assert time.monotonic() < deadline


def a_node_that_dies_with_its_task_again_and_again_is_given_up(
    stage: Stage, *, lease_s: float, deaths: int = 3
) -> None:
    """A task whose worker is killed on every run is a dead letter after `deaths` kills. Other tasks run once."""
    jobs = stage.jobs
    settings = [f"worker_lease_s={lease_s}", "worker_prefetch_multiplier=8"]
    poison = jobs.trace.delay(120.0, "poison")
    others = [jobs.trace.delay(0.0).id for _ in range(6)]
    for number in range(deaths):
        worker = stage.start("-c", "1", settings=settings)
        eventually(lambda count=number: len(lines(stage.folder / "poison")) > count, 30)
        # Give the node time to record the task as started.
        _sleep(1.0 * SCALE)
        for pid in worker.tree():
            os.kill(pid, signal.SIGKILL)
        worker.process.wait(10)
    stage.start("-c", "1", settings=settings)
    stage.await_final([*others, poison.id], 30)
    assert jobs.app.AsyncResult(poison.id).state == "FAILURE"
    assert stage.count("dead") == 1
    assert {len(stage.runs()[task_id]) for task_id in others} == {1}
