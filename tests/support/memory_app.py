"""An app on a memory store of its own, and a worker that runs in the test's thread."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator

import pytest

from celeriac import Celeriac
from celeriac._core.model.message import Ack, Settlement, history_of
from celeriac._core.model.runs.context import RunEnvironment
from celeriac.worker.child.env import ExecutionSlot, ProcessEnv
from celeriac.worker.child.execute import JobResult, perform

Drain = Callable[..., list[JobResult]]


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("BROKER_URL", "BROKER_READ_URL", "BROKER_WRITE_URL", "RESULT_BACKEND", "CONFIG_MODULE"):
        for prefix in ("CELERY_", "CELERIAC_"):
            monkeypatch.delenv(prefix + name, raising=False)


@pytest.fixture
def app() -> Iterator[Celeriac]:
    app = Celeriac("front", broker=f"memory://front-{uuid.uuid4().hex}")
    yield app
    app.close()


@pytest.fixture
def drain() -> Drain:
    """A function that runs an app's ready messages as a worker would, and returns their outcomes."""

    def run(app: Celeriac, *queues: str) -> list[JobResult]:
        config = app._celeriac.worker_config()
        seat = ExecutionSlot(ProcessEnv(RunEnvironment("celery@test"), config.results))
        tasks = app._celeriac.load_tasks()
        broker = app._celeriac.make_broker()
        broker.open()
        done = []
        try:
            while deliveries := broker.take(queues or config.queues, 64, 0):
                for delivery in deliveries:
                    ended = perform(tasks, delivery.message, seat, history=history_of(delivery))
                    verdict = Ack() if delivery.cancelled else ended.verdict
                    broker.settle([Settlement(delivery.receipt, verdict, ended.records, ended.follow_ups)])
                    done.append(ended)
        finally:
            seat.close()
            broker.close()
        return done

    return run


@pytest.fixture
def peek() -> Callable[..., list]:
    """The messages that wait in a queue."""

    def look(app: Celeriac, queue: str = "celery") -> list:
        return [waiting.message for waiting in app._celeriac.producer.broker().admin.peek(queue, 1000)]

    return look
