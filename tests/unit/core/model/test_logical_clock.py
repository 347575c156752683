"""Lamport's clock."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from celeriac._core.model.times.logical_clock import VALUE_MAX, LogicalClock


def test_each_event_that_is_sent_has_the_next_number():
    clock = LogicalClock()
    assert [clock.forward() for _ in range(3)] == [1, 2, 3]
    assert clock.value == 3


def test_adjust_moves_the_clock_past_the_received_value():
    clock = LogicalClock(5)
    assert clock.adjust(41) == 42
    assert clock.adjust(7) == 43
    assert clock.forward() == 44


@pytest.mark.parametrize("other", [None, "7", -3, True, 1.5, VALUE_MAX, 1 << 80])
def test_an_invalid_received_value_advances_the_clock_by_one(other: Any):
    assert LogicalClock(5).adjust(other) == 6


def test_a_huge_received_value_does_not_overflow_the_clock():
    clock = LogicalClock()
    clock.adjust((1 << 63) - 2)
    assert [clock.forward() for _ in range(3)][-1] < 1 << 63


def test_threads_never_get_the_same_number():
    clock = LogicalClock()
    got: list[int] = []

    def send() -> None:
        got.extend([clock.forward() for _ in range(2000)])

    threads = [threading.Thread(target=send) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(got) == list(range(1, 8001))
