"""Durations and past times as people write them."""

from __future__ import annotations

import math
import re
from datetime import datetime, timedelta
from typing import SupportsFloat, Union

from celeriac._core.model.errors import InvalidArgument
from celeriac._core.model.times.iso import parse_iso
from celeriac._core.rules.wording import counted

Duration = Union[float, timedelta, str]
"""Seconds, a timedelta, or text such as ``"3 days"`` or ``"1h 30m"``."""

Since = Union[float, datetime, timedelta, str]
"""A past time: POSIX seconds, a datetime, an age as a timedelta or as text such as ``"15m"``, or ISO 8601 text."""

UNITS_S = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0, "w": 604800.0}
_NAMES = {
    "ms": "ms", "millisecond": "ms", "s": "s", "sec": "s", "second": "s", "m": "m", "min": "m", "minute": "m",
    "h": "h", "hr": "h", "hour": "h", "d": "d", "day": "d", "w": "w", "week": "w",
}  # fmt: skip
_SPOKEN_UNITS_S = {"day": 86400, "hour": 3600, "minute": 60, "second": 1}
_PART = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([a-z]+)\s*(?:,|and\b)?", re.IGNORECASE)


def seconds_of(duration: object) -> float:
    """Convert a `Duration` to seconds. Raises ValueError for anything else, and if it is negative or infinite."""
    if isinstance(duration, timedelta):
        seconds = duration.total_seconds()
    elif isinstance(duration, str):
        seconds = _parse_duration(duration)
    elif isinstance(duration, SupportsFloat) and not isinstance(duration, bool):
        seconds = float(duration)
    else:
        text = f"{duration!r} is not a duration; use a number of seconds, a timedelta or text such as '5m'"
        raise ValueError(text)  # noqa: TRY004 - callers report every bad value alike
    if not 0 <= seconds < math.inf:
        raise ValueError(f"a duration must be finite and not negative, got {duration!r}")
    return seconds


def _parse_duration(duration: str) -> float:
    seconds = 0.0
    at = 0
    text = duration.strip()

    while at < len(text):
        part = _PART.match(text, at)
        number, name = part.groups() if part is not None else ("", "")
        unit = _NAMES.get(name.lower()) or _NAMES.get(name.lower().removesuffix("s"))
        if part is None or unit is None:
            raise ValueError(
                f"{duration!r} is not a valid duration; use a form like '3 days', '1h 30m' or '90 seconds'"
            )

        seconds += float(number) * UNITS_S[unit]
        at = part.end()

    if not text:
        raise ValueError("an empty string is not a valid duration; use a form like '3 days', '1h 30m' or '90 seconds'")
    return seconds


def duration_in_words(duration_s: float) -> str:
    """Return a finite duration in its two largest units, such as ``1 hour 30 minutes`` or ``0.25 seconds``."""
    if duration_s < _SPOKEN_UNITS_S["minute"]:
        return counted(_rounded(duration_s, 2), "second")

    parts: list[str] = []
    rest_s = round(duration_s)
    for unit, unit_s in _SPOKEN_UNITS_S.items():
        count, rest_s = divmod(rest_s, unit_s)
        if count or parts:
            parts.append(counted(count, unit) if count else "")
    return " ".join(parts[:2]).rstrip()


def format_duration(duration_s: float, *, shows_ms: bool = False) -> str:
    """Return a finite duration in one unit, such as ``45 s``, ``1.5 min``, ``12 h`` or ``5 days``.

    An age is rounded to whole seconds, and is at least ``1 s``. A measured time needs `shows_ms`: ``9.7 ms``, ``1.6 s``.
    """
    if not shows_ms and duration_s < UNITS_S["m"]:
        duration_s = round(max(1, duration_s))

    unit = next((unit for unit in ("d", "h", "m", "s") if duration_s >= UNITS_S[unit]), "ms")
    amount = duration_s / UNITS_S[unit]
    amount = _rounded(amount, 1 if amount < 10 else 0)
    return counted(amount, "day") if unit == "d" else f"{amount} {'min' if unit == 'm' else unit}"


def _rounded(number: float, digits: int) -> float:
    """Round a number, and make it an int if it is whole, so that it is shown without ``.0``."""
    number = round(number, digits)
    return int(number) if number % 1 == 0 else number


def since_at(since: Since, now: float, field: str = "since") -> float:
    """Return a past time in POSIX seconds. A time without an offset is local. Raises InvalidArgument for `field`."""
    try:
        if isinstance(since, str) and re.match(r"\s*\d{4}-", since):
            since = parse_iso(since)
        if isinstance(since, datetime):
            return since.timestamp()
        return max(0.0, now - seconds_of(since)) if isinstance(since, (str, timedelta)) else seconds_of(since)
    except (ValueError, TypeError, OverflowError):
        text = (
            f"{since!r:.100} is not a time; use an age such as 90s, 15m, 2h or 7d, or a time such as 2030-01-31T09:00"
        )
        raise InvalidArgument(field, text) from None
