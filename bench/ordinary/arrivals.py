"""Tasks that arrive one at a time, and the work that they do. Every system of `bench.features` imports this module."""

from __future__ import annotations

import itertools
import os
import random
import sched
import time
from collections.abc import Callable
from typing import Any

from bench.ordinary.work import Counter

WORK_S = 0.02
STEPS = 5
WAIT_AFTER_STEP = 2
SLEEP_S = 1
PARTS = 10
_KEYS = 7

counter = Counter(os.environ["BENCH_COUNTER"])
_waits_fd = os.open("waits", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
_plan = sched.scheduler()
_numbers = itertools.count()


def work(number: int) -> dict[str, Any]:
    """Wait as for another service, and return a small result."""
    time.sleep(WORK_S)
    return {"id": number, "state": "paid", "reference": os.urandom(16).hex()}


def end(due_at: float) -> None:
    """Count a job, and note the seconds since it was due by the monotonic clock."""
    os.write(_waits_fd, b"%f\n" % (time.monotonic() - due_at))
    counter.add()


def arrive(send: Callable[[int, float, int], object], count: int, per_s: int) -> None:
    """Call ``send(number, now, key)`` at random times, and return when all that it has planned is done too."""

    def send_next() -> None:
        number = next(_numbers)
        send(number, time.monotonic(), number % _KEYS)

    chance = random.Random(1)
    send_at = time.monotonic()
    for _ in range(count):
        send_at += chance.uniform(0.2, 1.8) / per_s
        _plan.enterabs(send_at, 0, send_next)
    _plan.run()


def later(delay_s: float, call: Callable[..., object], *arguments: object) -> None:
    """Plan a call between the arrivals."""
    _plan.enter(delay_s, 0, call, arguments)
