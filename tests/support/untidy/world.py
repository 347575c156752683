"""The contents of the untidy world: leftovers in the broker, and a neighbour in the state store."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest

from celeriac import Celeriac
from celeriac._core.limits.table import LimitTable
from celeriac._core.model.message import Bury, ErrorSummary, Message, Settlement
from celeriac._core.model.ports import Broker

LEFTOVER_QUEUE = "leftovers"
IDLE_QUEUES = ("empty-1", LEFTOVER_QUEUE, "empty-2")
"""The queues that are consumed beside those of the test. None of them ever has a ready message."""
UNUSED_TASK = "untidy_jobs.unused"
SQL_SERVERS = ("postgresql", "mysql")
"""How the URLs of the brokers begin that get an `OpenSend`. SQLite has one writer at a time."""

_MONTH_S = 30 * 86400.0


def add_leftovers(broker: Broker) -> None:
    """Store a countdown, a revocation and a failure, as far as an open broker keeps them."""
    if broker.facts.name != "amqp":  # it would declare a queue for each level of the delay, which is slow
        broker.publish([_message("leftover-countdown", eta_at=time.time() + _MONTH_S)])
    if broker.failures is not None:  # otherwise it has no state store
        broker.admin.cancel(["leftover-revocation"])
        error = ErrorSummary("LeftoverError", "from before the test")
        failure = Bury("failed", error=error, failed=True, message=_message("leftover-failure"))
        broker.settle([Settlement(None, failure)])


def _message(task_id: str, eta_at: float | None = None) -> Message:
    headers = msgspec.json.encode({"id": task_id, "task": UNUSED_TASK})
    return Message(task_id, UNUSED_TASK, LEFTOVER_QUEUE, headers, b"[[], {}, {}]", eta_at=eta_at)


@contextmanager
def private_app(name: str, **settings: Any) -> Iterator[Celeriac]:
    """Yield an app whose URLs the test's environment variables do not override."""
    with pytest.MonkeyPatch.context() as patch:
        for variable in list(os.environ):
            if variable.startswith("CELER") and variable.endswith(("_URL", "_BACKEND")):
                patch.delenv(variable)
        with Celeriac(name, set_as_current=False, **settings) as app:
            yield app


@contextmanager
def neighbour(state_url: str, app_name: str, tasks: Sequence[str], entries: Sequence[str]) -> Iterator[None]:
    """Keep the state of an app on another broker in a state store, and assert afterwards that it is unchanged.

    The app pauses its tasks and periodic entries, so a test's app that takes this state for its own stands still. It has
    no connection during the test.

    Args:
        state_url: The state store of the test.
        app_name: The name of the test's app.
        tasks: The names of its tasks.
        entries: The names of its periodic entries.
    """
    settings = {
        "broker": "memory://neighbour",
        "backend": "disabled",
        "state_backend": state_url,
        "state_namespace": "neighbour",
    }
    with private_app(app_name, **settings) as app:
        # `pause_task` would need each task declared, and would make a broadcast for each.
        limits = LimitTable(app._celeriac.state_store.open("pausing a task"))
        for name in tasks:
            limits.set_paused(name, is_paused=True)

        if entries:
            app.task(name=tasks[0], shared=False)(_do_nothing)
        for name in entries:
            app.schedules.add(name, tasks[0], _MONTH_S, enabled=False, replace=True)

        before = _state_of(app)
        assert set(tasks) <= set(before["paused tasks"])

    yield
    with private_app(app_name, **settings) as app:
        after = _state_of(app)
    assert after == before, f"the test has changed the state of another app from {before} to {after}"


def _state_of(app: Celeriac) -> dict[str, object]:
    unique = app.task(name=UNUSED_TASK, shared=False, unique_for=_MONTH_S)(_do_nothing)
    return {
        "unique call": unique.delay().id,
        "paused tasks": app.operations.queues.paused_tasks(),
        "entries": [(info.name, info.next_run_at, info.total_run_count) for info in app.schedules.list()],
    }


def _do_nothing() -> None:
    pass
