"""The app whose tasks are counted. The baseline runs this file too."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

from celeriac import Celeriac, Limit

URL = os.environ["BENCH_STORE"]
IS_RABBITMQ = URL.startswith("amqp")
TIMEOUT_S = 3600

app = Celeriac("instructions", broker=URL, backend="rpc://" if IS_RABBITMQ else URL)
app.conf.update(broker_heartbeat=0, worker_enable_remote_control=False, worker_lease_s=TIMEOUT_S)
if IS_RABBITMQ:
    app.conf.update(task_default_delivery_mode=1, broker_transport_options={"confirm_publish": False})


class Backlog:
    """The progress of the worker's only child."""

    runs = 0


backlog = Backlog()


@app.task(name="empty", ignore_result=True)
def empty() -> None:
    backlog.runs += 1


@app.task(name="yielding", ignore_result=True)
async def yielding() -> None:
    await asyncio.sleep(0)
    backlog.runs += 1


def _take_text(_text: str) -> None:
    backlog.runs += 1


MIXED = [app.task(name=name, ignore_result=True)(_take_text) for name in ("mail", "index", "resize", "bill", "notify")]


def _take_tenant(tenant: int) -> None:
    backlog.runs += 1


if not IS_RABBITMQ:  # which has neither lanes nor a state store here
    fair = app.task(name="fair", fair_by="tenant", ignore_result=True)(_take_tenant)
    _AMPLE = Limit("provider", max_concurrency=1000)
    limited = app.task(name="limited", limits=[_AMPLE], ignore_result=True)(_take_tenant)


@app.task(name="price")
def price(order: int, currency: str) -> dict[str, Any]:
    backlog.runs += 1
    return {"order": order, "currency": currency}


@app.task(name="bound_price", bind=True, time_limit=TIMEOUT_S)
def bound_price(self: Any, order: int, currency: str) -> dict[str, Any]:
    backlog.runs += 1
    return {"order": order, "currency": currency, "task": self.request.id}


@app.task(name="ping")
def ping() -> str:
    return "pong"


@app.task(name="report_runs", ignore_result=True)
def report_runs(expected: int, attempts_left: int = 200) -> None:
    """End a backlog, and write the number of its runs to a file."""
    if backlog.runs < expected and attempts_left:  # it has overtaken tasks that were returned to the queue
        report_runs.delay(expected, attempts_left - 1)
        return
    report = Path(os.environ["BENCH_REPORT"])
    draft = report.with_suffix(".draft")
    draft.write_text(str(backlog.runs))
    draft.rename(report)
    backlog.runs = 0
