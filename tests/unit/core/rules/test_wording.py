"""The forms of durations and lists that all messages share."""

from __future__ import annotations

from celeriac._core.rules.durations import duration_in_words, format_duration
from celeriac._core.rules.wording import listed


def test_an_age_has_one_unit_and_no_fraction_of_a_second():
    shown = [format_duration(age_s) for age_s in (-3, 0.2, 5.3, 60, 90, 750.5, 9000, 86400, 5 * 86400)]
    assert shown == ["1 s", "1 s", "5 s", "1 min", "1.5 min", "13 min", "2.5 h", "1 day", "5 days"]


def test_a_measured_time_goes_down_to_milliseconds():
    shown = [format_duration(time_s, shows_ms=True) for time_s in (0, 0.0097, 0.35, 1.6, 47.2, 90)]
    assert shown == ["0 ms", "9.7 ms", "350 ms", "1.6 s", "47 s", "1.5 min"]


def test_a_duration_in_words_has_its_two_largest_units():
    shown = [duration_in_words(duration_s) for duration_s in (0.25, 1.0, 30.0, 5401)]
    assert shown == ["0.25 seconds", "1 second", "30 seconds", "1 hour 30 minutes"]


def test_a_long_list_ends_with_the_number_of_the_others():
    assert [listed("ab", 2), listed("abcde", 2), listed("a", total=1001)] == [
        "a, b",
        "a, b and 3 more",
        "a and 1,000 more",
    ]
