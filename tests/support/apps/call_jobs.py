"""A task for each option that needs a message of its own, and tasks whose calls wait until an operator ends them."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from celeriac import Celeriac, Limit, current_task, durable
from celeriac.exceptions import TaskRevokedError

NEEDS_MESSAGE = {
    "rate_limit": {"rate_limit": "1000/s"},
    "autoretry_for": {"autoretry_for": (ConnectionError,), "default_retry_delay": 0},
    "max_concurrency": {"max_concurrency": 1},
    "limits": {"limits": [Limit("provider", rate="1000/s")]},
    "limit_by": {"rate_limit": "1000/s", "limit_by": "key"},
    "rate_scope": {"rate_limit": "1000/s", "rate_scope": "global"},
    "fair_by": {"fair_by": "key"},
    "ordered_by": {"ordered_by": "key"},
    "unique_for": {"unique_for": 600},
    "debounce": {"debounce": 0.05},
    "durable": {"durable": True},
}
loops: list[asyncio.AbstractEventLoop] = []


def note(name: str, text: object) -> None:
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


def work(key: str, number: int) -> int:
    request = current_task.request
    if current_task.name == "autoretry_for" and not request.retries:
        raise ConnectionError
    note(key, f"{number} {'in place' if request.called_directly else 'sent'}")
    return number


async def connect() -> None:
    loops.append(asyncio.get_running_loop())


def make_app(url: str | None = None) -> Celeriac:
    app = Celeriac("call_jobs", broker=url, backend=url, set_as_current=False)
    for name, options in {**NEEDS_MESSAGE, "plain": {}, "time_limit": {"time_limit": 60}}.items():
        app.task(name=name, shared=False, **options)(work)

    @app.task(name="fail", shared=False)
    def fail() -> None:
        raise LookupError

    @app.batch_task(name="invert", size=2, wait=0.05, shared=False)
    def invert(numbers: list[int]) -> list[float]:
        return [1 / number for number in numbers]

    @app.task(name="mark", preload=connect, queue="unconsumed", shared=False)
    async def mark(_request, _error, _traceback, document: str) -> None:
        note(document, loops == [asyncio.get_running_loop()])

    @app.task(name="poll", bind=True, shared=False)
    def poll(self) -> None:
        raise self.retry(countdown=3600)

    @app.task(name="caller", durable=True, shared=False)
    def caller(signature: dict) -> str:
        try:
            durable.call("child", app.signature(signature))
        except TaskRevokedError:
            return "released"
        return "ran"

    return app


app = make_app(os.environ.get("CELERY_BROKER_URL"))
