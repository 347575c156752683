"""Date, time and duration helpers that Celery programs use."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from datetime import datetime, timedelta, tzinfo
from datetime import timezone as _fixed
from typing import Any
from zoneinfo import ZoneInfo

from celeriac.core.retry import backoff_s
from celeriac.core.schedule.interval import next_rounded
from celeriac.wire.headers import parse_iso

__all__ = [
    "adjust_timestamp",
    "get_exponential_backoff_interval",
    "humanize_seconds",
    "is_naive",
    "localize",
    "make_aware",
    "maybe_iso8601",
    "maybe_make_aware",
    "maybe_timedelta",
    "rate",
    "remaining",
    "timezone",
    "to_utc",
    "utcoffset",
    "weekday",
]

_SECONDS = {"s": 1, "m": 60, "h": 3600}
_UNITS = (("day", 86400.0), ("hour", 3600.0), ("minute", 60.0), ("second", 1.0))


class _Zones:
    """Access to UTC, the local time zone and time zones by name."""

    utc: tzinfo = _fixed.utc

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
        return self.utc if zone.upper() == "UTC" else ZoneInfo(zone)

    def tz_or_local(self, tzinfo: tzinfo | str | None = None) -> tzinfo:
        """Return the given time zone, or the local one if it is None."""
        return self.local if tzinfo is None else self.get_timezone(tzinfo)

    def to_local(self, moment: datetime, local: tzinfo | None = None, orig: tzinfo | None = None) -> datetime:
        """Convert a datetime to the zone `local`. A naive one is taken to be in `orig`, or else in UTC."""
        return maybe_make_aware(moment, orig or self.utc).astimezone(local or self.local)

    def to_system(self, moment: datetime) -> datetime:
        """Convert a datetime to the local time zone."""
        return moment.astimezone()


timezone = _Zones()


def is_naive(moment: datetime) -> bool:
    """Return whether a datetime has no time zone."""
    return moment.utcoffset() is None


def make_aware(moment: datetime, zone: tzinfo) -> datetime:
    """Attach `zone` to a datetime without changing its wall-clock time."""
    return moment.replace(tzinfo=zone)


def maybe_make_aware(moment: datetime, zone: tzinfo | None = None, naive_as_utc: bool = True) -> datetime:
    """Attach a time zone to a naive datetime: `zone` if given, else UTC if `naive_as_utc`, else the local zone."""
    if not is_naive(moment):
        return moment
    return make_aware(moment, zone or (timezone.utc if naive_as_utc else timezone.local))


def localize(moment: datetime, zone: tzinfo) -> datetime:
    """Convert a datetime to `zone`."""
    return moment.astimezone(zone)


def to_utc(moment: datetime) -> datetime:
    """Convert a datetime to UTC. A naive one is taken to be in UTC."""
    return maybe_make_aware(moment).astimezone(timezone.utc)


def maybe_timedelta(delta: Any) -> Any:
    """Convert a number of seconds to a timedelta. Other values are returned unchanged."""
    return timedelta(seconds=delta) if isinstance(delta, (int, float)) else delta


def maybe_iso8601(moment: datetime | str | None) -> datetime | None:
    """Parse an ISO 8601 string. Other values are returned unchanged."""
    return parse_iso(moment) if isinstance(moment, str) else moment


def remaining(start: datetime, ends_in: timedelta, now: datetime | None = None, relative: bool = False) -> timedelta:
    """Return the time left until ``start + ends_in``, which is negative if that has passed."""
    if relative:
        end = next_rounded(start.timestamp(), ends_in, start.tzinfo or timezone.local)
        return timedelta(seconds=end - (now or datetime.now(start.tzinfo)).timestamp())
    return start + ends_in - (now or datetime.now(start.tzinfo))


def rate(text: str | float | None) -> float:
    """Convert a rate such as ``10/m`` to a number per second. None gives 0."""
    if not isinstance(text, str):
        return float(text or 0)
    count, _, unit = text.partition("/")
    return float(count) / _SECONDS[unit or "s"]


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


def utcoffset() -> int:
    """Return the hours that local time is behind UTC, as in the field ``utcoffset`` of an event."""
    return -time.localtime().tm_gmtoff // 3600


def adjust_timestamp(ts: float, offset: float, here: Callable[[], float] = utcoffset) -> float:
    """Shift a timestamp by the difference between the sender's `utcoffset` and the local one."""
    return ts + (here() - offset) * 3600


def weekday(name: str) -> int:
    """Return the number of a weekday, from 0 for Sunday. Raises KeyError for an unknown name."""
    return dict(zip(("sun", "mon", "tue", "wed", "thu", "fri", "sat"), range(7), strict=True))[name[:3].lower()]
