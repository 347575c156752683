"""Exponential backoff."""

from __future__ import annotations

from celeriac._core.runtime.backoff import Backoff, PollPacer


def test_the_delay_doubles_up_to_the_maximum():
    backoff = Backoff(0.25, 1.5)
    assert [backoff.next_delay() for _ in range(5)] == [0.25, 0.5, 1.0, 1.5, 1.5]


def test_a_long_outage_does_not_overflow():
    backoff = Backoff(0.25, 1.5)
    assert max(backoff.next_delay() for _ in range(2000)) == 1.5


def test_reset_starts_again_from_the_first_delay():
    backoff = Backoff(0.25, 1.5)
    backoff.next_delay()
    backoff.reset()
    assert [backoff.next_delay() for _ in range(2)] == [0.25, 0.5]


def test_polls_that_stay_slow_are_paced_and_a_single_slow_one_is_not():
    pacer = PollPacer(3)
    assert [pacer.pause_after(poll_s) for poll_s in (30, 1, 30, 1, 8, 8, 1)] == [0, 3, 3, 3, 3, 24, 3]
