"""The workloads on Dramatiq. It uses pickle here, because its JSON encoder cannot send an order."""

from __future__ import annotations

import os
from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from bench.ordinary.work import DOCUMENT, HEADERS, ORDER, STORE, Counter, receipt_for

dramatiq.set_encoder(dramatiq.PickleEncoder())
broker = RedisBroker(url=STORE)
broker.add_middleware(Results(backend=RedisBackend(url=STORE), store_results=True))
dramatiq.set_broker(broker)
counter = Counter(os.environ["BENCH_COUNTER"])


@dramatiq.actor(time_limit=60_000, max_age=3_600_000)
def order(order: dict[str, Any]) -> dict[str, Any]:
    """Add up an order."""
    counter.add()
    return receipt_for(order)


@dramatiq.actor
def add(x: int, y: int) -> int:
    """Add two numbers."""
    counter.add()
    return x + y


@dramatiq.actor
def length(value: Any) -> int:
    """Return the length of the argument."""
    counter.add()
    return len(value)


@dramatiq.actor
def empty() -> None:
    """Do nothing."""
    counter.add()


CALLS = {
    "order": lambda: order.send_with_options(args=(ORDER,), **HEADERS),
    "chain": lambda: dramatiq.pipeline([add.message(1, 2), add.message(3), add.message(4)]).run(),
    "large": lambda: length.send(DOCUMENT),
    "empty": empty.send,
    "trip": lambda: empty.send().get_result(block=True, timeout=30_000),
}
