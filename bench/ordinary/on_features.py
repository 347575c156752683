"""The app of `bench.features`. With ``BENCH_CELERY``, it is an app of Celery and has only the plain workloads."""

from __future__ import annotations

import os
import time
from functools import cache, partial
from typing import Any

from bench.ordinary.arrivals import PARTS, SLEEP_S, STEPS, WAIT_AFTER_STEP, arrive, end, later, work
from bench.ordinary.work import STORE

IS_CELERY = "BENCH_CELERY" in os.environ
if IS_CELERY:
    from celery import Celery as App
else:
    from celeriac import Celeriac as App
    from celeriac import Limit, durable, group

_COMMIT_AFTER_S = 0.005

app = App("features", broker=STORE, backend=None if STORE.startswith("amqp") else STORE)
app.conf.broker_connection_timeout = 60  # for the first declarations on a busy machine
if "BENCH_CONFIRMS" in os.environ:  # what Celeriac does by default
    app.conf.broker_transport_options = {"confirm_publish": True}
    app.conf.task_acks_late = True


def job(number: int, due_at: float, key: int) -> dict[str, Any]:
    """Work, and note the end."""
    value = work(number)
    end(due_at)
    return value


plain = app.task(name="plain")(job)


def send_with_countdown(number: int, sent_at: float, key: int) -> None:
    """Send a task that is due in a few seconds."""
    countdown_s = 3
    plain.apply_async((number, sent_at + countdown_s, key), countdown=countdown_s)


def await_workers(count: int) -> None:
    """Return once this many workers answer."""
    for _ in range(60):
        if len(app.control.ping(timeout=1, limit=count)) == count:
            return
        time.sleep(1)  # a ping that nobody hears returns at once
    raise TimeoutError(f"fewer than {count} workers answer")


CALLS = {
    "await_workers": await_workers,
    "plain": partial(arrive, plain.delay),
    "countdown": partial(arrive, send_with_countdown),
}

if not IS_CELERY and app.conf.result_backend:
    part = app.task(name="part")(work)
    fair = app.task(name="fair", fair_by="key")(job)
    limited = app.task(name="limited", limits=[Limit("customer", rate="100/s", max_concurrency=4, by="key")])(job)
    unique = app.task(name="unique", unique_for=600)(job)

    @app.task(name="steps", durable=True)
    def steps(number: int, due_at: float, key: int, wait: str = "") -> None:
        """Work in steps, and wait between two of them if `wait` is "sleep" or "event"."""
        for index in range(STEPS):
            durable.step(f"step {index}", work, number)
            if index == WAIT_AFTER_STEP and wait == "sleep":
                durable.sleep("pause", SLEEP_S)
            elif index == WAIT_AFTER_STEP and wait == "event":
                durable.wait_for("approved")
        end(due_at)

    @app.task(name="fan_out", durable=True)
    def fan_out(number: int, due_at: float, key: int) -> None:
        """Call a group, and check its results."""
        results = durable.call("parts", group(part.s(index) for index in range(PARTS)))
        assert [each["id"] for each in results] == list(range(PARTS))
        end(due_at)

    def send_and_approve(*arguments: Any) -> None:
        """Send a durable task now, and its event later."""
        result = steps.delay(*arguments, "event")
        later(SLEEP_S, result.notify, "approved", True)

    @cache
    def own_connection() -> Any:
        """Return the connection of the caller's transactions."""
        import psycopg

        return psycopg.connect(STORE)

    def send_in_transaction(*arguments: Any) -> None:
        """Send a task in a short transaction."""
        plain.apply_async(arguments, transaction=own_connection())
        time.sleep(_COMMIT_AFTER_S)
        own_connection().commit()

    CALLS |= {
        "fair": partial(arrive, fair.delay),
        "limited": partial(arrive, limited.delay),
        "unique": partial(arrive, unique.delay),
        "transaction": partial(arrive, send_in_transaction),
        "steps": partial(arrive, steps.delay),
        "sleep": partial(arrive, partial(steps.delay, wait="sleep")),
        "event": partial(arrive, send_and_approve),
        "fan-out": partial(arrive, fan_out.delay),
    }
