"""Crontab fields, and the times at which they match in a time zone.

A local time that a clock change skips is moved forward by the length of the gap. A local time that occurs twice matches
the first time, and also the second time if the crontab matches every hour.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from datetime import date, datetime, timedelta, tzinfo
from functools import lru_cache

from msgspec import Struct

from celeriac._core.model.advice.tolerance import warn_no_effect

_WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_DAYS_IN_MONTH_MAX = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
_PART = re.compile(r"(?:\*|(?P<first>\w+)-(?P<last>\w+))(?:/(?P<step>[0-9]+))?|(?P<single>\w+)")
_DAY_S = 86400
_EPOCH_ORDINAL = date(1970, 1, 1).toordinal()


class ParseException(ValueError):
    """A crontab field has invalid syntax."""


class CronField(Struct, eq=False):
    """The name and the range of one crontab field. It is compared by identity, which makes it a fast key."""

    name: str
    lowest: int
    highest: int
    words: tuple[str, ...] = ()
    """The names of the values, from `lowest` on."""


MINUTE = CronField("minute", 0, 59)
HOUR = CronField("hour", 0, 23)
DAY_OF_WEEK = CronField("day_of_week", 0, 6, _WEEKDAYS)
DAY_OF_MONTH = CronField("day_of_month", 1, 31)
MONTH_OF_YEAR = CronField("month_of_year", 1, 12, _MONTHS)


def field_of_size(count: int, lowest: int) -> CronField:
    """Return the field that has `count` values from `lowest` on."""
    made = CronField("field", lowest, lowest + count - 1)
    known = (MINUTE, HOUR, DAY_OF_WEEK, DAY_OF_MONTH, MONTH_OF_YEAR)
    return next((field for field in known if (field.lowest, field.highest) == (lowest, made.highest)), made)


def expand(field: CronField, spec: object) -> frozenset[int]:
    """Return the values that a number, a string or a collection of them selects.

    Raises:
        TypeError: `spec` has another type.
        ValueError: A value is out of range, or the syntax is invalid (`ParseException`).
    """
    if isinstance(spec, (str, int)):
        return expand_text(field, spec)
    if not isinstance(spec, Iterable):
        raise TypeError(f"{field.name}={spec!r} is not a number, a string or a collection of numbers")
    values = frozenset[int]().union(*(expand(field, item) for item in spec))
    if not values:
        raise ValueError(f"{field.name}={spec!r} is empty and would never match")
    return values


@lru_cache(maxsize=4096)  # large schedules repeat the same few texts, and then share the sets
def expand_text(field: CronField, spec: str | int) -> frozenset[int]:
    """Return the values that a number or a string selects. Raises as `expand` does."""
    text = spec if isinstance(spec, str) else str(int(spec))
    values: set[int] = set()
    for part in text.split(","):
        found = _PART.fullmatch(part.strip())
        if found is None or int(found["step"] or 1) == 0:
            problem = f"{field.name}={text!r}: {part!r} is not of the form 5, 1-5, *, */15 or 8-17/2"
            if " " in part.strip():
                problem += "; for a whole line of cron, use crontab.from_string()"
            raise ParseException(problem)

        if found["single"]:
            first = last = _number(field, text, found["single"])
        elif found["first"]:
            first = _number(field, text, found["first"])
            last = _number(field, text, found["last"])
        else:
            first = field.lowest
            last = field.highest

        # A range may wrap around the end of its field: the hours 22-2 are 22, 23, 0, 1 and 2.
        wrapped = [*range(first, field.highest + 1), *range(field.lowest, last + 1)]
        selected = list(range(first, last + 1)) if first <= last else wrapped
        step = int(found["step"] or 1)
        if step > field.highest - field.lowest + 1:
            warn_no_effect(f"{field.name}={text!r}: a step of {step} is longer than the field; use an interval instead")
        values.update(selected[::step])

    # Both 0 and 7 are Sunday.
    return frozenset(value % 7 for value in values) if field is DAY_OF_WEEK else frozenset(values)


def _number(field: CronField, text: str, word: str) -> int:
    if word[:3].lower() in field.words:
        return field.lowest + field.words.index(word[:3].lower())
    highest = 7 if field is DAY_OF_WEEK else field.highest  # 7 is Sunday, as in cron
    if not word.isdecimal() or not field.lowest <= int(word) <= highest:
        names = f" or a name such as {field.words[1]}" if field.words else ""
        raise ValueError(f"{field.name}={text!r}: {word} is not a number from {field.lowest} to {highest}{names}")
    return int(word)


class CronSpec(Struct, frozen=True, gc=False):
    """The expanded fields of a crontab. A time matches if all five do."""

    minute: frozenset[int]
    hour: frozenset[int]
    day_of_week: frozenset[int]
    day_of_month: frozenset[int]
    month_of_year: frozenset[int]


def has_a_date(days: frozenset[int], months: frozenset[int]) -> bool:
    """Return whether one of the days exists in one of the months, at least in leap years."""
    return 1 in days or any(min(days) <= _DAYS_IN_MONTH_MAX[month - 1] for month in months)


@lru_cache(maxsize=4096)
def as_bits(values: frozenset[int]) -> int:
    """Return a field's values as a bit mask."""
    return sum(1 << value for value in values)


def next_match(spec: CronSpec, zone: tzinfo, after: float) -> float:
    """Return the first matching time that is later than `after`. Both are POSIX seconds.

    Local times are tried in order, but near a clock change that is not the order of their instants. `_instants` gives
    two for each local time, which tell three cases apart:

    - ``again == first``: an ordinary time.
    - ``again > first``: a time that occurs twice.
    - ``again < first``: a skipped time, which is moved forward to `first`. A later local time may then come sooner, so
      the search goes on.
    """
    is_cached = zone.__hash__ is not None  # dateutil's zones have no hash
    lowest_offset_s = _lowest_offset_s if is_cached else _lowest_offset_s.__wrapped__
    instants = _instants if is_cached else _instants.__wrapped__

    # Near a clock change, an earlier local time can belong to a later instant, so start at the earliest one possible.
    minute_at = int(after // 60) * 60
    day, second = divmod(int(after) + lowest_offset_s(zone, minute_at), _DAY_S)

    best = float("inf")
    for local in _local_matches(spec, _EPOCH_ORDINAL + day, second // 60 + 1):
        first, again = instants(zone, *local)
        if first > after:
            best = min(best, first)
            if again >= first:  # not in a gap, so no later local time comes sooner
                break
        elif again > after and len(spec.hour) == 24:  # a repeated hour counts twice only if every hour matches
            best = min(best, again)
    return best


@lru_cache(maxsize=256)
def _lowest_offset_s(zone: tzinfo, at: int) -> int:
    """Return the lowest UTC offset that the zone has within a day of `at`."""
    offsets = (datetime.fromtimestamp(at + shift_s, zone).utcoffset() for shift_s in (-_DAY_S, 0, _DAY_S))
    return int(min(offset or timedelta() for offset in offsets).total_seconds())


@lru_cache(maxsize=4096)
def _in_order(values: frozenset[int]) -> tuple[int, ...]:
    return tuple(sorted(values))


@lru_cache(maxsize=16384)  # many entries are due in the same minute
def _instants(zone: tzinfo, ordinal: int, hour: int, minute: int) -> tuple[float, float]:
    """Return a local time as POSIX seconds by the offset before a clock change, and by the offset after it."""
    day = date.fromordinal(ordinal)
    local = datetime(day.year, day.month, day.day, hour, minute, 0, 0, zone)
    at = local.timestamp()
    # A skipped time reads back as another one. Not every zone gives its second offset for `fold=1`.
    gap_s = (datetime.fromtimestamp(at, zone) - local).total_seconds()
    if gap_s:
        return max(at, at - gap_s), min(at, at - gap_s)
    return at, local.replace(fold=1).timestamp()


@lru_cache(maxsize=4096)
def _next_day(weekdays: frozenset[int], days: frozenset[int], months: frozenset[int], ordinal: int) -> int:
    """Return the first matching day from `ordinal` on. Every date falls on each weekday within 40 years."""
    while True:
        day = date.fromordinal(ordinal)
        if ordinal % 7 in weekdays and day.day in days and day.month in months:
            return ordinal
        ordinal += 1


def _local_matches(spec: CronSpec, ordinal: int, from_minute: int) -> Iterator[tuple[int, int, int]]:
    """Yield the matching local times in order as (ordinal of the day, hour, minute), from a minute of a day on."""
    hours = _in_order(spec.hour)
    minutes = _in_order(spec.minute)
    while True:
        day = _next_day(spec.day_of_week, spec.day_of_month, spec.month_of_year, ordinal)
        start = from_minute if day == ordinal else 0
        for hour in hours[bisect_left(hours, start // 60) :]:
            for minute in minutes[bisect_left(minutes, start - 60 * hour) :]:
                yield day, hour, minute
        ordinal = day + 1
        from_minute = 0
