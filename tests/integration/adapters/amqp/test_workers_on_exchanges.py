"""Real workers with topic, quorum, broadcast and direct queues, with and without delays."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from support.servers.rabbit import Vhost
from support.waiting import eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

APP = """
import os
from pathlib import Path

from celeriac import Broadcast, Celeriac, Exchange, Queue

app = Celeriac(
    "exchanges",
    broker=os.environ["EXCHANGES_BROKER"],
    backend="disabled",
    worker_direct=True,
    broker_native_delayed_delivery_queue_type="classic",
    task_queues=[
        Queue("celery"),
        Queue("orders", Exchange("tasks", "topic"), routing_key="orders.#"),
        Queue("safe", queue_arguments={"x-queue-type": "quorum"}),
        Broadcast("news"),
    ],
)
noted = Path(__file__).with_name("noted.txt")


def note(*words):
    with noted.open("a") as file:
        file.write(" ".join(map(str, words)) + "\\n")


@app.task
def tell(what):
    note(what, os.getppid())


@app.task(bind=True, max_retries=1)
def tell_and_retry(self, what):
    note(what, self.request.retries, os.getppid())
    self.retry(countdown=0.5)
"""


@pytest.fixture
def tasks(rabbit_vhost: Vhost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    (tmp_path / "exchanges.py").write_text(APP)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setenv("EXCHANGES_BROKER", rabbit_vhost.url())
    sys.modules.pop("exchanges", None)
    module = importlib.import_module("exchanges")
    yield module
    module.app.close()
    sys.modules.pop("exchanges", None)


@pytest.fixture
def workers(tasks: ModuleType, tmp_path: Path) -> Iterator[list[Worker]]:
    """Two workers, w1@h and w2@h."""
    processes = [Worker(tmp_path, "-c", "1", "-n", f"w{n}@h", app="exchanges") for n in (1, 2)]
    try:
        yield [worker.ready() for worker in processes]
    finally:
        for worker in processes:
            worker.kill_all()


@pytest.mark.never_rerun
def test_every_kind_of_routing_reaches_the_right_workers_once(
    tasks: ModuleType, workers: list[Worker], rabbit_vhost: Vhost
) -> None:
    tasks.tell.delay("default")
    tasks.tell.apply_async(("topic",), exchange="tasks", routing_key="orders.eu")
    tasks.tell.apply_async(("quorum",), queue="safe")
    tasks.tell.apply_async(("direct",), queue="w2@h.dq2")
    tasks.tell.apply_async(("all",), queue="news")
    tasks.tell.apply_async(("later-topic",), queue="orders", countdown=1.2)
    tasks.tell.apply_async(("later-quorum",), queue="safe", countdown=1.2)
    tasks.tell.apply_async(("later-all",), queue="news", countdown=1.2)
    tasks.tell_and_retry.apply_async(("again",), queue="news")
    eventually(lambda: len(lines(tasks.noted)) >= 14, 30)
    noted = [line.split() for line in lines(tasks.noted)]
    mains = [str(worker.process.pid) for worker in workers]
    once = {what: [rest for first, *rest in noted if first == what] for what in {line[0] for line in noted}}
    for what in ("default", "topic", "quorum", "later-topic", "later-quorum"):
        assert len(once[what]) == 1, what
    assert once["direct"] == [[mains[1]]]
    for what in ("all", "later-all"):
        assert sorted(once[what]) == sorted([main] for main in mains), what
    # Each worker retries only its own copy.
    assert sorted(once["again"]) == sorted([retries, main] for main in mains for retries in "01")
    assert len(noted) == 14
    for worker in workers:
        assert worker.stop() == 0
        assert "does not answer" not in worker.output()
    assert rabbit_vhost.look("celery") == rabbit_vhost.look("orders") == rabbit_vhost.look("safe") == []
