"""A RabbitMQ cluster of three nodes that go down in turn."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

import pytest

from celeriac.exceptions import OperationalError
from celeriac.exceptions import TimeoutError as ResultTimeout
from support.scenarios.stage import Background, Stage
from support.servers.rabbit_cluster import Member
from support.waiting import SCALE, eventually

_RESUME_S = 15.0
"""The time allowed for the remaining nodes to elect new leaders for all queues."""


def work_goes_on_without_each_server(
    stage: Stage, members: Sequence[Member], *, losses: int, kills: bool, delay_s: float | None
) -> None:
    """Take the nodes down in turn, starting with the one that the client uses. Each worker begins on another.

    Uses quorum queues, rpc results and a state store.

    Tasks, delayed tasks and control commands keep working. Every confirmed task runs, and no worker exits.
    """
    app, trace = stage.jobs.app, stage.jobs.trace
    url = ";".join(member.url() for member in members)
    options = {"amqp_relay_s": 1.0}
    state_url = f"sqlite:///{stage.folder}/state.db"
    app.conf.update(broker_url=url, state_backend=state_url, result_backend="rpc://", task_default_queue_type="quorum")
    settings = [
        "task_default_queue_type=quorum",
        f"state_backend={state_url}",
        f"broker_transport_options={json.dumps(options)}",
    ]
    for number in (1, 2):
        own_url = ";".join(member.url() for member in [*members[number:], *members[:number]])
        environment = {"CELERIAC_BROKER_URL": own_url, "CELERIAC_RESULT_BACKEND": "rpc://"}
        stage.start("-c", "2", "-n", f"w{number}@here", settings=settings, environment=environment)
    confirmed: list[str] = []
    delayed: set[str] = set()
    may_hold_back = delay_s is not None and members[0].is_version_3()

    def await_delayed(condition: Callable[[], bool], within_s: float) -> None:
        try:
            eventually(condition, within_s)
        except pytest.fail.Exception:
            if may_hold_back:
                pytest.xfail("RabbitMQ 3 may hold back delayed tasks after an election; see docs/stores/failover.md")
            raise

    def send() -> None:
        # Some tasks run long enough to be moved to a hold queue.
        run_s, countdown = (0.01 if len(confirmed) % 30 else 3.0), (None if len(confirmed) % 7 else delay_s)
        with suppress(OperationalError):
            confirmed.append(trace.apply_async((run_s,), countdown=countdown, retry=False, ignore_result=True).id)
            delayed.update(confirmed[-1:] if countdown else ())

    def is_answered(countdown: float | None = None) -> bool:
        try:
            trace.apply_async(countdown=countdown).get(timeout=(countdown or 0) + 2 * SCALE)
        except (OperationalError, ResultTimeout) as exc:
            print(repr(exc))
            return False
        return True

    def are_heard() -> bool:
        with suppress(OperationalError):
            return len(app.control.ping(timeout=2 * SCALE, limit=2)) == 2
        return False

    eventually(lambda: is_answered(delay_s), 30)
    background = Background(send, lambda: 0.1)
    try:
        for number in range(losses):
            enough = len(confirmed) + 20
            eventually(lambda count=enough: len(confirmed) > count, _RESUME_S)
            member = members[number % len(members)]
            under_way = trace.delay(0.5)
            (member.kill if kills else member.stop)()
            lost_at = time.monotonic()
            eventually(is_answered, _RESUME_S)
            print(f"work went on after {time.monotonic() - lost_at:.1f} s")
            await_delayed(lambda: is_answered(delay_s), _RESUME_S)
            assert under_way.get(timeout=_RESUME_S * SCALE)
            eventually(are_heard, _RESUME_S)
            if number + 1 < losses:
                member.start()
    finally:
        background.stop()

    def ended() -> set[str]:
        return {task_id for task_id, runs in stage.runs().items() if any(run.ended_at for run in runs)}

    eventually(lambda: set(confirmed) - delayed <= ended(), 30)
    await_delayed(lambda: delayed <= ended(), 30)
    assert all(worker.process.poll() is None for worker in stage.workers)
