"""A wait that times out says why there is no result."""

from __future__ import annotations

import asyncio
import pickle
import socket
import threading
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac, chain, group
from celeriac.cli import main
from celeriac.exceptions import TimeoutError  # noqa: A004 - Celery's public name
from celeriac.result import diagnosis
from support.waiting import WAIT_S, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow

PROGRAM = """
import pathlib
import time

from celeriac import Celeriac

app = Celeriac("blocking", **{settings!r})


@app.task(name="block")
def block():
    pathlib.Path("started").touch()
    time.sleep(600)
"""


@pytest.fixture(autouse=True)
def generous_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reasons must not depend on the speed of the machine."""
    monkeypatch.setattr(diagnosis, "WAIT_S", WAIT_S)


@pytest.fixture
def app(tmp_path: Path) -> Iterator[Celeriac]:
    with Celeriac(broker=f"sqlite:///{tmp_path}/celeriac.db", worker_lease_s=600, set_as_current=False) as made:
        yield made


@pytest.fixture(params=["sqlite", "redis", "rabbitmq"])
def settings(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, str]:
    database = f"sqlite:///{tmp_path}/celeriac.db"
    if request.param == "rabbitmq":
        return {"broker": request.getfixturevalue("rabbit_url"), "backend": database}
    return {"broker": database if request.param == "sqlite" else request.getfixturevalue("redis_url")}


def timeout_of(result: Any) -> TimeoutError:
    with pytest.raises(TimeoutError) as caught:
        result.get(timeout=0.01)
    return caught.value


@pytest.mark.one_store
def test_each_reason_is_named(settings, tmp_path, monkeypatch):
    monkeypatch.setattr(diagnosis, "LOOKUPS_BURST", 1000)
    is_rabbitmq = settings["broker"].startswith("amqp")
    (tmp_path / "blocking.py").write_text(PROGRAM.format(settings=settings))
    with Celeriac(set_as_current=False, **settings) as app:
        broker: Any = app._celeriac.producer.broker()
        unconsumed = app.send_task("block", queue="mail")
        no_worker = f"no worker consumes queue 'mail' in {broker.facts.store_id}"
        assert no_worker in str(timeout_of(unconsumed))

        eta = datetime.now(timezone.utc).replace(microsecond=0) + timedelta(hours=1)
        assert f"it is delayed until {eta.isoformat()}" in str(timeout_of(app.send_task("block", eta=eta)))

        broker.admin.pause("held", True)
        assert "queue 'held' is paused" in str(timeout_of(app.send_task("block", queue="held")))

        worker = Worker(tmp_path, "-c", "1", "--prefetch-multiplier=1", app="blocking")
        try:
            worker.ready()
            unknown = app.send_task("misspelt")
            eventually(lambda: "misspelt" in worker.output(), WAIT_S)
            parked = "it is parked in queue 'celery': the worker that received it has no task named 'misspelt'"
            eventually(lambda: parked in str(timeout_of(unknown)), WAIT_S)

            if not is_rabbitmq:  # there, the number of listeners is unknown and the whole time is waited out
                monkeypatch.setattr(diagnosis, "REPLY_TIMEOUT_S", WAIT_S)
            assert no_worker in str(timeout_of(unconsumed))

            running = app.send_task("block")
            eventually((tmp_path / "started").exists, WAIT_S)
            waiting = [app.send_task("block") for _ in range(3)][-1]
            if is_rabbitmq:
                eventually(lambda: "it was sent to queue 'celery', which has" in str(timeout_of(waiting)), WAIT_S)
            else:
                assert str(timeout_of(running)).endswith(f"it is running on celery@{socket.gethostname()}")
                eventually(
                    lambda: str(timeout_of(waiting)).endswith("it is waiting in queue 'celery' (3 ready)"), WAIT_S
                )
        finally:
            worker.kill_all()


async def all_states(result: Any) -> list[Any]:
    return [change async for change in result.astates(timeout=0.01)]


@pytest.mark.parametrize(
    "wait",
    [
        lambda app, step: app.AsyncResult(step.delay().id).get(timeout=0.01),
        lambda _, step: asyncio.run(step.delay().aget(timeout=0.01)),
        lambda _, step: asyncio.run(all_states(step.delay())),
        lambda _, step: group(step, step.clone()).delay().join(timeout=0.01),
        lambda _, step: asyncio.run(group(step, step.clone()).delay().aget(timeout=0.01)),
        lambda app, step: chain(step, app.signature("next")).delay().get(timeout=0.01),
        lambda app, step: (group(step, step.clone()) | app.signature("next")).delay().get(timeout=0.01),
    ],
    ids=["by id", "aget", "astates", "group", "group aget", "chain", "chord"],
)
def test_every_kind_of_wait_gives_the_reason(app, wait: Callable[..., Any]):
    with pytest.raises(TimeoutError, match=r"is waiting in queue 'mail' .* no worker consumes queue 'mail'"):
        wait(app, app.signature("any", queue="mail"))


def test_a_task_behind_more_messages_than_are_read_gets_the_reason_of_its_queue(app):
    with app.batch():
        last = [app.send_task("any") for _ in range(300)][-1]
    for result in (last, app.AsyncResult(last.id)):
        assert "PENDING; no worker consumes queue 'celery'" in str(timeout_of(result))


def test_a_task_whose_worker_is_gone_is_not_called_running(app):
    result = app.send_task("any")
    assert app._celeriac.producer.broker().take(["celery"], 1, 0)
    assert "it was claimed by a worker, but no worker consumes queue 'celery' now" in str(timeout_of(result))


def test_no_worker_is_not_claimed_where_workers_cannot_be_asked(app):
    app.conf.worker_enable_remote_control = False
    assert str(timeout_of(app.send_task("any"))).endswith("it is waiting in queue 'celery' (1 ready)")


def test_a_claimed_task_is_not_called_running_where_workers_cannot_be_asked(app):
    app.conf.worker_enable_remote_control = False
    result = app.send_task("any")
    assert app._celeriac.producer.broker().take(["celery"], 1, 0)
    assert str(timeout_of(result)).endswith("it is running, or claimed by a worker")


def test_the_command_line_gives_the_reason(app, capsys):
    assert main(["call", "any", "--wait", "0.01"], app=app) == 75
    called = capsys.readouterr()
    assert main(["result", called.out.strip(), "--wait", "0.01"], app=app) == 75
    for text in (called.err, capsys.readouterr().err):
        assert "no worker consumes queue 'celery'" in text


def test_only_reading_the_message_asks_the_broker_and_that_is_rate_limited(app, monkeypatch):
    monkeypatch.setattr(diagnosis, "LOOKUP_INTERVAL_S", 1e9)
    result = app.send_task("any")
    errors = [timeout_of(result) for _ in range(diagnosis.LOOKUPS_BURST + 2)]
    app._celeriac.producer.broker().admin.pause("celery", True)
    assert ["is paused" in str(error) for error in errors] == [True] * diagnosis.LOOKUPS_BURST + [False] * 2
    assert "is paused" in str(errors[0])
    assert str(pickle.loads(pickle.dumps(errors[0]))) == errors[0].args[0]


def test_a_broker_that_does_not_answer_neither_blocks_nor_replaces_the_error(tmp_path, monkeypatch):
    monkeypatch.setattr(diagnosis, "WAIT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"redis://127.0.0.1:{silent.getsockname()[1]}"
        app = Celeriac(broker=url, backend="memory://silent", broker_connection_timeout=3600, set_as_current=False)
        error = timeout_of(app.AsyncResult("any"))
        assert str(error) == error.args[0]
        assert any(thread.name == "celeriac-diagnosis" for thread in threading.enumerate())
    eventually(lambda: "the broker could not be asked why" in str(error), WAIT_S)
    app.close()
