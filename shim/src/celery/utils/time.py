"""Date, time and duration helpers that Celery programs use."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from datetime import datetime, timedelta, tzinfo
from datetime import timezone as _fixed
from typing import Any

from dateutil.relativedelta import relativedelta
from dateutil.tz import tzlocal

from celeriac._core.model.times.iso import parse_iso
from celeriac._core.rules.retry import backoff_s
from celeriac._core.rules.schedule.interval import next_rounded
from celeriac.events.messages import utcoffset_h
from celeriac.schedules.zones import zone_named

DAYNAMES = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
MONTHNAMES = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
WEEKDAYS = {name: number for number, name in enumerate(DAYNAMES)}
YEARMONTHS = {name: number for number, name in enumerate(MONTHNAMES, 1)}
RATE_MODIFIER_MAP = {"s": lambda n: n, "m": lambda n: n / 60, "h": lambda n: n / 3600}
ZERO = timedelta(0)

_UNITS = (("day", 86400.0), ("hour", 3600.0), ("minute", 60.0), ("second", 1.0))


class LocalTimezone(tzlocal):
    """The system's time zone."""


class _Zones:
    """Access to UTC, the local time zone and time zones by name."""

    utc: tzinfo = zone_named("UTC")

    @property
    def local(self) -> tzinfo:
        """The local time zone, at its current UTC offset."""
        zone = datetime.now().astimezone().tzinfo
        assert zone is not None
        return zone

    def get_timezone(self, zone: str | tzinfo) -> tzinfo:
        """Return a time zone by name. Raises ZoneInfoNotFoundError for an unknown name."""
        if not isinstance(zone, str):
            return zone
        return self.utc if zone.upper() == "UTC" else zone_named(zone)

    def tz_or_local(self, tzinfo: tzinfo | str | None = None) -> tzinfo:
        """Return the given time zone, or the local one if it is None."""
        return self.local if tzinfo is None else self.get_timezone(tzinfo)

    def to_local(self, moment: datetime, local: tzinfo | None = None, orig: tzinfo | None = None) -> datetime:
        """Convert a datetime to the zone `local`. A naive one is taken to be in `orig`, or else in UTC."""
        return localize(moment, orig or self.utc).astimezone(local or self.local)

    def to_system(self, moment: datetime) -> datetime:
        """Convert a datetime to the local time zone."""
        return moment.astimezone()


timezone = _Zones()


def is_naive(dt: datetime) -> bool:
    """Return whether a datetime has no time zone."""
    return dt.utcoffset() is None


def make_aware(dt: datetime, tz: tzinfo) -> datetime:
    """Attach `tz` to a datetime without changing its wall-clock time."""
    return dt.replace(tzinfo=tz)


def maybe_make_aware(dt: datetime, tz: tzinfo | None = None, naive_as_utc: bool = True) -> datetime:
    """Convert a naive datetime to an aware one in the zone `tz`, by default UTC. An aware one is returned unchanged.

    The naive time is taken to be in UTC if `naive_as_utc` is true, and otherwise in `tz`.
    """
    if not is_naive(dt):
        return dt
    return localize(to_utc(dt) if naive_as_utc else dt, timezone.get_timezone(tz or timezone.utc))


def localize(dt: datetime, tz: tzinfo) -> datetime:
    """Convert a datetime to `tz`. A naive one is taken to be in that zone."""
    return make_aware(dt, tz) if is_naive(dt) else dt.astimezone(tz)


def to_utc(dt: datetime) -> datetime:
    """Convert a datetime to UTC. A naive one is taken to be in UTC."""
    return localize(dt, timezone.utc)


def maybe_timedelta(delta: Any) -> Any:
    """Convert a number of seconds to a timedelta. Other values are returned unchanged."""
    return timedelta(seconds=delta) if isinstance(delta, (int, float)) else delta


def maybe_iso8601(dt: datetime | str | None) -> datetime | None:
    """Parse an ISO 8601 string. Other values are returned unchanged."""
    return parse_iso(dt) if isinstance(dt, str) else dt


def remaining(start: datetime, ends_in: timedelta, now: datetime | None = None, relative: bool = False) -> timedelta:
    """Return the time left until ``start + ends_in``, which is negative if that has passed.

    With `relative`, that end is rounded down to the greatest of day, hour and minute that `ends_in` reaches.
    """
    if relative:
        end = next_rounded(start.timestamp(), ends_in, start.tzinfo or timezone.local)
        return timedelta(seconds=end - (now or datetime.now(start.tzinfo)).timestamp())
    if not is_naive(start):
        start = to_utc(start)  # so that a change of the clocks does not change the length
    return start + ends_in - (now or datetime.now(start.tzinfo))


def rate(r: str | float | None) -> float:
    """Convert a rate such as ``10/m`` to a number per second. None gives 0."""
    if not isinstance(r, str):
        return float(r or 0)
    count, _, unit = r.partition("/")
    return RATE_MODIFIER_MAP[unit or "s"](float(count))


def humanize_seconds(secs: float, prefix: str = "", sep: str = "", now: str = "now", microseconds: bool = False) -> str:
    """Format a duration for display, for example ``90`` as ``1.50 minutes``."""
    secs = secs if microseconds else int(secs)
    for unit, size in _UNITS:
        count = secs / size
        if count >= 1 or (unit == "second" and secs > 0):
            shown = f"{count:.2f}"
            return f"{prefix}{sep}{shown} {unit}{'' if count == 1 else 's'}"
    return now


def get_exponential_backoff_interval(factor: int, retries: int, maximum: int, full_jitter: bool = False) -> int:
    """Return the retry delay in seconds: `factor`, doubled per retry and capped at `maximum`.

    With `full_jitter`, return a random delay up to that value.
    """
    return backoff_s(factor, retries, maximum, random.random() if full_jitter else None)


def utcoffset() -> float:
    """Return the hours that local time is behind UTC, as in the field ``utcoffset`` of an event."""
    return utcoffset_h(time.time())


def adjust_timestamp(ts: float, offset: float, here: Callable[[], float] = utcoffset) -> float:
    """Shift a timestamp by the difference between the sender's `utcoffset` and the local one."""
    return ts + (here() - offset) * 3600


def weekday(name: str) -> int:
    """Return the number of a weekday, from 0 for Sunday. Raises KeyError for an unknown name."""
    return WEEKDAYS[name[:3].lower()]


def yearmonth(name: str) -> int:
    """Return the number of a month, from 1 for January. Raises KeyError for an unknown name."""
    return YEARMONTHS[name[:3].lower()]


def delta_resolution(dt: datetime, delta: timedelta) -> datetime:
    """Round a datetime down to the greatest of day, hour and minute that `delta` reaches."""
    fields = ("hour", "minute", "second", "microsecond")
    for index, (_, size_s) in enumerate(_UNITS[:3]):
        if delta.total_seconds() >= size_s:
            return dt.replace(**dict.fromkeys(fields[index:], 0))  # type: ignore[arg-type]
    return dt


def add_seconds_to_datetime(dt: datetime, seconds: float) -> datetime:
    """Return the time after that many seconds have elapsed, also across a change of the UTC offset."""
    delta = timedelta(seconds=seconds)
    return dt + delta if is_naive(dt) else (to_utc(dt) + delta).astimezone(dt.tzinfo)


def subtract_datetimes(end: datetime, start: datetime) -> timedelta:
    """Return the time that elapses between two datetimes. A naive one is taken to be in UTC."""
    return to_utc(end) - to_utc(start)


class ffwd:  # noqa: N801 - Celery's name
    """A step to add to a datetime: it sets the given fields, then moves on to `weekday` and by `weeks`."""

    def __init__(
        self,
        year: int | None = None,
        month: int | None = None,
        weeks: int = 0,
        weekday: int | None = None,
        day: int | None = None,
        hour: int | None = None,
        minute: int | None = None,
        second: int | None = None,
        microsecond: int | None = None,
        **_: Any,
    ) -> None:
        self.year, self.month, self.weeks, self.weekday, self.day = year, month, weeks, weekday, day
        self.hour, self.minute, self.second, self.microsecond = hour, minute, second, microsecond
        self.days = weeks * 7

    def __radd__(self, other: datetime) -> datetime:
        return other + relativedelta(**{**vars(self), "weeks": 0})  # `days` already includes the weeks
