"""The workloads on Taskiq, with Redis streams. Its core has no chains."""

from __future__ import annotations

import os
from typing import Any

from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from bench.ordinary.work import DOCUMENT, HEADERS, ORDER, STORE, Counter, receipt_for

broker = RedisStreamBroker(STORE).with_result_backend(RedisAsyncResultBackend(STORE))
counter = Counter(os.environ["BENCH_COUNTER"])
startup = broker.startup


@broker.task(timeout=60)
async def order(order: dict[str, Any]) -> dict[str, Any]:
    """Add up an order."""
    counter.add()
    return receipt_for(order)


@broker.task
async def length(value: Any) -> int:
    """Return the length of the argument."""
    counter.add()
    return len(value)


@broker.task
async def empty() -> None:
    """Do nothing."""
    counter.add()


async def _send_order() -> None:
    await order.kicker().with_labels(**HEADERS).kiq(ORDER)


async def _send_large() -> None:
    await length.kiq(DOCUMENT)


async def _trip() -> None:
    await (await empty.kiq()).wait_result(check_interval=0.001, timeout=30)


CALLS = {
    "order": _send_order,
    "large": _send_large,
    "empty": empty.kiq,
    "trip": _trip,
}
