"""Helpers for the cost tests (level 5 of the suites): counting round trips and comparing wakeup latencies.

The measurements are relative, to be independent of machine speed. Round trips are counted by a probe that the adapter
author supplies. Latencies are compared with a ping between the same two threads or processes in the same run.
"""

from __future__ import annotations

import queue
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, ClassVar, ParamSpec, Protocol

import pytest
from msgspec import Struct

from celeriac_conformance.base import LONG_WAIT_S, StoreTestBase
from celeriac_conformance.clients import BackgroundCall, ClientProcess, scale, sleep_for

P = ParamSpec("P")

IDLE_S = 0.6
"""How long an idle waiter is observed."""
PICKUPS = 50
_PINGS = 25
_TRIPS_MAX = 15.0
"""The median wakeup must take less than this multiple of the waking operation plus a ping.

A good adapter needs two or three; polling every 50 ms needs a hundred or more.
"""
_PAUSE_S = 0.002
"""Base pause between two wakeups, so that the waiter has blocked again."""


class CostProbe(Protocol):
    """Counts an adapter's round trips from outside, through a driver trace, a proxy or the store itself."""

    def count(self) -> int:
        """Return the number of round trips so far: requests to the store whose reply was awaited.

        A pipeline, a transaction, a script and a poll that finds nothing each count as one.
        """
        ...


class CostTestBase(StoreTestBase):
    """Base class for cost tests."""

    polls_per_s_max: ClassVar[int] = 60
    """Maximum polls per second by an idle waiter."""

    def counted(self, adapter: Any) -> CostProbe:
        """Return the cost probe for an open adapter. Skips the test if the suite has none."""
        probe: CostProbe | None = self.cost_probe(adapter)
        if probe is None:
            pytest.skip(f"{self.adapter.__name__}: the suite has no cost_probe to count round trips")
        return probe

    @staticmethod
    def trips(probe: CostProbe, operation: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> int:
        """Call `operation` and return the number of round trips that it made."""
        before = probe.count()
        operation(*args, **kwargs)
        return probe.count() - before

    def assert_idle(self, probe: CostProbe, call: BackgroundCall[Any]) -> None:
        """Assert that the waiter blocked in `call` stays within the allowed poll rate."""
        call.allow_to_block()
        began = time.monotonic()
        before = probe.count()
        sleep_for(IDLE_S)
        polls = probe.count() - before
        took_s = time.monotonic() - began
        assert call.running, "the idle wait returned early"
        allowed = self.polls_per_s_max * took_s + 2
        assert polls <= allowed, f"{polls} polls in {took_s:.2f} s of waiting; {allowed:.0f} are allowed"

    def assert_woken_cheaply(
        self, probe: CostProbe, waiting: BackgroundCall[Any], wake: Callable[[], object], trips: int
    ) -> None:
        """Assert that `wake` and the woken call make at most `trips` round trips, plus the allowed idle polls."""
        waiting.allow_to_block()
        began = time.monotonic()
        before = probe.count()
        wake()
        waiting.result(LONG_WAIT_S * scale())
        cost = probe.count() - before
        took_s = time.monotonic() - began
        allowed = trips + self.polls_per_s_max * took_s
        assert cost <= allowed, f"a wake-up cost {cost} round trips; {allowed:.0f} are allowed"


class WakeupTiming(Struct, frozen=True):
    """Measured wakeup timings, in seconds."""

    latency_s: float
    """Median time from the start of the waking operation to the return of the blocked call."""
    work_s: float
    """Median duration of the waking operation."""
    ping_s: float
    """Median round trip time of a ping between the two threads or processes."""

    def check(self, polls_each_s: float) -> None:
        """Assert that the latency is explained by the operation and a ping, and not by polling."""
        allowed_s = _TRIPS_MAX * (self.work_s + self.ping_s)
        shown = f"half of all wake-ups took {self.latency_s * 1e3:.2f} ms or more"
        assert self.latency_s <= allowed_s, (
            f"{shown}; the operation takes {self.work_s * 1e3:.2f} ms and a ping {self.ping_s * 1e3:.2f} ms"
        )
        assert self.latency_s < polls_each_s * scale() / 2, (
            f"{shown}, which suggests polling every {polls_each_s * 1e3:.0f} ms"
        )


def measure_ping_s(client: ClientProcess | None) -> float:
    """Return the median round trip time of a ping to the client process, or to a thread if `client` is None."""
    if client is not None:
        return statistics.median(_timed(partial(client.call, "ping")) for _ in range(_PINGS))
    with _echo() as call:
        return statistics.median(_timed(call) for _ in range(_PINGS))


def _timed(operation: Callable[[], object]) -> float:
    began = time.monotonic()
    operation()
    return time.monotonic() - began


@contextmanager
def _echo() -> Iterator[Callable[[], object]]:
    """Run an echo thread and yield a function that pings it."""
    there: queue.SimpleQueue[bool] = queue.SimpleQueue()
    back: queue.SimpleQueue[bool] = queue.SimpleQueue()

    def answer() -> None:
        while there.get():
            back.put(True)

    def call() -> None:
        there.put(True)
        back.get(timeout=LONG_WAIT_S)

    thread = threading.Thread(target=answer, daemon=True)
    thread.start()
    try:
        yield call
    finally:
        there.put(False)
        thread.join(LONG_WAIT_S)


def pause_before_wakeup(number: int) -> None:
    """Pause so that the waiter can block. The duration varies, to avoid synchronizing with a poll interval."""
    sleep_for(_PAUSE_S * (1 + number % 7 / 3))


def summarize_wakeups(
    wakes: Sequence[tuple[float, float, float]], client: ClientProcess | None, ping_s: float
) -> WakeupTiming:
    """Compute the median timings.

    Args:
        wakes: For each wakeup, the start and end of the waking operation and the return of the blocked call.
        client: The process to ping again, or None for a thread.
        ping_s: The ping time measured before the wakeups.
    """
    return WakeupTiming(
        latency_s=statistics.median(woken - began for began, _, woken in wakes),
        work_s=statistics.median(ended - began for began, ended, _ in wakes),
        # Use the slower measurement, because the machine may have become busier meanwhile.
        ping_s=max(ping_s, measure_ping_s(client)),
    )
