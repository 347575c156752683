"""The workloads on Huey, which uses pickle."""

from __future__ import annotations

import os
from typing import Any

from huey import RedisHuey

from bench.ordinary.work import DOCUMENT, ORDER, STORE, Counter, receipt_for

huey = RedisHuey("ordinary", url=STORE, store_none=True)
counter = Counter(os.environ["BENCH_COUNTER"])


@huey.task()
def order(order: dict[str, Any]) -> dict[str, Any]:
    """Add up an order."""
    counter.add()
    return receipt_for(order)


@huey.task()
def add(x: int, y: int) -> int:
    """Add two numbers."""
    counter.add()
    return x + y


@huey.task()
def length(value: Any) -> int:
    """Return the length of the argument."""
    counter.add()
    return len(value)


@huey.task()
def empty() -> None:
    """Do nothing."""
    counter.add()


CALLS = {
    "order": lambda: order(ORDER, expires=3600),
    "chain": lambda: huey.enqueue(add.s(1, 2).then(add, 3).then(add, 4)),
    "large": lambda: length(DOCUMENT),
    "empty": empty,
    "trip": lambda: empty().get(blocking=True, timeout=30, max_delay=0.001),
}
