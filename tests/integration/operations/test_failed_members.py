"""Directly after `get` has raised, operations include every member that the chord has counted as failed.

The worker's code runs in the test's thread, so the test decides when each outcome is committed and recorded.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from celeriac import chord
from celeriac._core.monitoring.history import TaskRun
from celeriac._core.monitoring.history.workflows import StepEvent, WorkflowPosition
from celeriac._core.monitoring.history.writer import HistoryWriter
from celeriac.cli import main
from celeriac.console import console_app
from celeriac.exceptions import ChordError
from celeriac.operations import FailureFilter
from support.console import serving
from support.manual_worker import Shop, on_all_stores, shop
from support.memory_app import plain_environment

pytestmark = [pytest.mark.slow, pytest.mark.one_store]

__all__ = ["plain_environment", "shop"]

SHAPES: dict[str, Callable[[Shop], Any]] = {
    "generated ids": lambda shop: chord([shop.step.s("a"), shop.step.s("b")], shop.step.s("body")),
    "chosen ids": lambda shop: chord([shop.s("a"), shop.s("b")], shop.s("body")),
    "chains": lambda shop: chord([shop.s("a") | shop.s("a2"), shop.s("b") | shop.s("b2")], shop.s("body")),
    "chains with generated ids": lambda shop: chord(
        [shop.step.s(name) | shop.step.s("2") | shop.step.s("3") | shop.step.s("4") for name in "ab"],
        shop.step.s("body"),
    ),
}
in_all_shapes = pytest.mark.parametrize("shape", SHAPES)


class FailedChord:
    """A chord whose two members have failed. The one that completed it is committed, and the other is not."""

    def __init__(self, shop: Shop, shape: str) -> None:
        shop.broken.update("ab")
        self.id = SHAPES[shape](shop).delay().id
        shop.held += shop.broker.take(["celery"], 64, 0)
        self.member_ids = [delivery.message.id for delivery in shop.held]
        self.commit_first = shop.perform()
        shop.perform()()
        with pytest.raises(ChordError):
            shop.app.AsyncResult(self.id).get(timeout=5)


@contextmanager
def committing_late(commit: Callable[[], object]) -> Iterator[None]:
    """Commit while the block runs. Operations wait for it however slow the machine is."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("celeriac.operations.failed.uncommitted.COMMIT_WAIT_S", 60.0)
        timer = threading.Timer(0.1, commit)
        timer.start()
        try:
            yield
        finally:
            timer.join()


@pytest.mark.parametrize("shop", ["sqlite", "redis", "postgres"], indirect=True)
@in_all_shapes
def test_the_graph_has_a_failed_member_that_the_history_lacks(shop, shape):
    failed = FailedChord(shop, shape)
    failed.commit_first()
    recorded_id = failed.member_ids[0]
    writer = HistoryWriter(shop.app._celeriac.state_store.backend("the history"))
    writer.add_runs([TaskRun(time.time(), recorded_id, "step", "FAILURE", "celery")])
    writer.flush()
    writer.workflows.add([StepEvent(time.time(), recorded_id, "step", "FAILURE", WorkflowPosition(failed.id, "step"))])

    for task_id in (failed.id, *failed.member_ids):
        steps = shop.app.operations.workflows.graph(task_id).failed
        assert {step.id: step.can_retry for step in steps} == dict.fromkeys(failed.member_ids, True)


@on_all_stores
@in_all_shapes
def test_the_graph_waits_for_a_member_that_is_counted_but_not_committed(shop, shape):
    failed = FailedChord(shop, shape)
    with committing_late(failed.commit_first):
        steps = shop.app.operations.workflows.graph(failed.id).failed
    assert {step.id: step.can_retry for step in steps} == dict.fromkeys(failed.member_ids, True)
    shop.retry(*(step.id for step in steps))
    shop.work()
    assert shop.app.AsyncResult(failed.id).state == "SUCCESS"


@on_all_stores
@pytest.mark.parametrize("selection", [["a", "b"], FailureFilter(error="KeyError")], ids=["ids", "filter"])
def test_a_retry_waits_for_a_member_that_is_counted_but_not_committed(shop, selection):
    failed = FailedChord(shop, "chosen ids")
    with committing_late(failed.commit_first):
        report = shop.app.operations.failures.retry(selection)
    assert (report.count, report.warnings, report.skipped) == (2, {}, {})
    shop.work()
    assert shop.app.AsyncResult(failed.id).get(timeout=5) == [["a", "b"], "body"]


@pytest.mark.parametrize(
    "count",
    [
        lambda failures: sum(group.count for group in failures.groups().groups),
        lambda failures: len(failures.list().tasks),
        lambda failures: len(failures.find_many(["a", "b"])),
    ],
    ids=["groups", "list", "find_many"],
)
def test_the_failures_include_a_member_that_is_counted_but_not_committed(shop, count):
    failed = FailedChord(shop, "chosen ids")
    with committing_late(failed.commit_first):
        assert count(shop.app.operations.failures) == 2


def test_a_member_that_is_never_committed_is_shown_as_failed_and_not_kept(shop, monkeypatch):
    monkeypatch.setattr("celeriac.operations.failed.uncommitted.COMMIT_WAIT_S", 0.0)
    shop.broken.update("a")
    chord([shop.s("a"), shop.s("b")], shop.s("body")).delay()
    shop.perform()
    shop.work()
    (step,) = shop.app.operations.workflows.graph("body").failed
    assert (step.id, step.can_retry, "has not committed" in step.error) == ("a", False, True)
    assert shop.app.operations.tasks.why("body").failed_id == "a"


def test_a_retry_waits_for_a_failure_that_only_a_separate_result_store_has(tmp_path):
    shop = Shop(f"sqlite:///{tmp_path}/broker.db")
    shop.app.conf.result_backend = f"sqlite:///{tmp_path}/results.db"
    with shop.app:
        shop.broken.update("a")
        shop.s("a").delay()
        commit = shop.perform()
        shop.app.backend.mark_as_failure("a", KeyError("a"))  # the first step of that commit
        with committing_late(commit):
            shop.retry("a")
    shop.broker.close()


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
@pytest.mark.parametrize("front_end", ["command", "console"])
def test_the_command_and_the_console_show_every_failed_member(shop, front_end, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CELERY_BROKER_URL", shop.app.conf.broker_url)
    failed = FailedChord(shop, "generated ids")
    with serving(console_app(shop.app)) as client, committing_late(failed.commit_first):
        if front_end == "console":
            graph = client.get("/api/workflow", params={"id": failed.id}).json()
        else:
            assert main(["workflows", failed.id, "--json"]) == 0
            graph = json.loads(capsys.readouterr().out)
    assert {step["id"]: step["can_retry"] for step in graph["failed"]} == dict.fromkeys(failed.member_ids, True)
