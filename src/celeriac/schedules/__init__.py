"""Schedules, which say when a periodic task is due: `schedule` (an interval), `crontab`, `solar` and `clocked`.

Importing this module and creating a schedule reads no settings, so both are safe in a settings module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, timedelta, timezone, tzinfo
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, Union, cast

from celeriac._client.protocols import AppLike
from celeriac._core.model.advice.tolerance import is_tolerant
from celeriac._core.rules.schedule import cron
from celeriac._core.rules.schedule.cron import CronSpec, ParseException
from celeriac._core.rules.schedule.interval import next_multiple, next_rounded
from celeriac._state import get_current_app
from celeriac.schedules.sun import SOLAR_EVENTS, load_ephem, next_solar_event
from celeriac.schedules.zones import get_zone, local_zone

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

__all__ = [
    "BaseSchedule",
    "ParseException",
    "clocked",
    "crontab",
    "crontab_parser",
    "maybe_schedule",
    "schedstate",
    "schedule",
    "solar",
]

ParseException.__module__ = __name__  # stored errors refer to the public import path

Cronspec = Union[int, str, Iterable[Union[int, str]]]
"""A crontab field: a number, a pattern such as ``"*/15"`` or ``"mon-fri"``, or a collection of those."""

_CrontabT = TypeVar("_CrontabT", bound="crontab")
_NEVER = timedelta(days=365)
"""The time until the next check of a schedule that will not be due again."""
_UNITS = (("day", 86400), ("hour", 3600), ("minute", 60))
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}


class schedstate(NamedTuple):  # noqa: N801 - Celery's public name
    """The answer of `BaseSchedule.is_due`."""

    is_due: bool
    next: float
    """Seconds until the schedule should be asked again."""


class BaseSchedule:
    """The base of all schedules. A subclass defines `next_run_at` or, as in Celery, `is_due`.

    Args:
        nowfun: Returns the current time, in place of the app's clock.
        app: The app whose time zone applies. Defaults to the current app.
    """

    nowfun: Callable[[], datetime] | None = None
    _app: AppLike | None = None
    _tz: tzinfo | None = None

    def __init__(self, nowfun: Callable[[], datetime] | None = None, app: AppLike | None = None) -> None:
        self.nowfun = nowfun
        self._app = app

    @property
    def app(self) -> Celeriac:
        """The app whose clock and time zone apply."""
        return cast("Celeriac", self._app or get_current_app())

    @app.setter
    def app(self, app: AppLike | None) -> None:
        self._app = app

    @property
    def tz(self) -> tzinfo:
        """The time zone: the one assigned here, else that of `nowfun` unless it is UTC, else the app's."""
        if self._tz is not None:
            return self._tz
        if self.nowfun is not None:
            now = self.nowfun()
            if now.tzinfo is not None and now.tzname() != "UTC":
                return get_zone(now.tzinfo)
        return get_zone(self.app.timezone or local_zone())

    @tz.setter
    def tz(self, zone: str | tzinfo | None) -> None:
        self._tz = None if zone is None else get_zone(zone)

    @property
    def has_own_zone(self) -> bool:
        """Whether `tz` may differ from the app's time zone."""
        return self._tz is not None or self.nowfun is not None

    @property
    def utc_enabled(self) -> bool:
        """The app's setting `enable_utc`."""
        return bool(self.app.conf["enable_utc"])

    def now(self) -> datetime:
        """Return the current time."""
        moment: datetime = (self.nowfun or self.app.now)()
        return moment

    def maybe_make_aware(self, dt: datetime, naive_as_utc: bool = True) -> datetime:
        """Return an aware datetime. A naive one is taken to be in UTC, or in `tz` if `naive_as_utc` is False."""
        if dt.utcoffset() is not None:
            return dt
        return dt.replace(tzinfo=timezone.utc if naive_as_utc else self.tz).astimezone(self.tz)

    def to_local(self, dt: datetime) -> datetime:
        """Return `dt`, converted to the system's time zone if `enable_utc` is off."""
        return dt if self.utc_enabled else dt.astimezone(local_zone())

    def next_run_at(self, last_run_at: float, after: float, zone: tzinfo) -> float | None:
        """Return the first due time later than `after`, or None if there is none. Times are POSIX seconds.

        Args:
            last_run_at: An earlier due time, or the time when the entry was added. At most `after`.
            after: The time from which to search.
            zone: The time zone of the entry.
        """
        raise NotImplementedError(f"{type(self).__name__} must define next_run_at or is_due")

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        """Return the time until the first run after `last_run_at`, which is negative if that run is overdue."""
        last = self._timestamp(last_run_at)
        due_at = self.next_run_at(last, last, self.tz)
        return _NEVER if due_at is None else timedelta(seconds=due_at - self._timestamp(self.now()))

    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        """Return whether a run is due, and the seconds until this should be asked again."""
        remaining_s = self.remaining_estimate(last_run_at).total_seconds()
        if remaining_s > 0:
            return schedstate(False, remaining_s)
        return schedstate(True, max(self.remaining_estimate(self.now()).total_seconds(), 0.0))

    def _timestamp(self, moment: datetime) -> float:
        return self.maybe_make_aware(moment).timestamp()


class schedule(BaseSchedule):  # noqa: N801 - Celery's public name
    """An interval of elapsed time. The first run is one interval after the entry was added.

    Args:
        run_every: The interval, in seconds or as a timedelta.
        relative: Round each due time down to the day, hour or minute: the largest that the interval contains.
        nowfun: Returns the current time, in place of the app's clock.
        app: The app whose time zone applies.
    """

    relative = False
    run_every: timedelta

    def __init__(
        self,
        run_every: float | timedelta | None = None,
        relative: bool = False,
        nowfun: Callable[[], datetime] | None = None,
        app: AppLike | None = None,
    ) -> None:
        # Subclasses that define `is_due` may have no interval.
        self.run_every = timedelta(seconds=run_every) if isinstance(run_every, (int, float)) else run_every  # type: ignore[assignment]
        self.relative = relative
        super().__init__(nowfun, app)

    @property
    def seconds(self) -> float:
        """The interval in seconds, or 0 if it is negative."""
        return max(self.run_every.total_seconds(), 0.0)

    @property
    def human_seconds(self) -> str:
        """The interval as text, such as ``1.50 minutes``."""
        unit, unit_s = next(((unit, size) for unit, size in _UNITS if self.seconds >= size), ("second", 1))
        return f"{self.seconds / unit_s:.2f} {unit}{'' if self.seconds == unit_s else 's'}"

    def next_run_at(self, last_run_at: float, after: float, zone: tzinfo) -> float:
        """Return the first time later than `after` in the series of intervals that starts at `last_run_at`."""
        if not self.relative or self.seconds < 60:
            return next_multiple(last_run_at, self.run_every, after)
        due_at = last_run_at
        while due_at <= after:
            due_at = next_rounded(due_at, self.run_every, zone)
        return due_at

    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        """Return whether a run is due, and the seconds until the next one."""
        is_due, next_s = super().is_due(last_run_at)
        return schedstate(is_due, self.seconds if is_due and self.run_every and not self.relative else next_s)

    def __eq__(self, other: object) -> bool:
        return self.run_every == (other.run_every if isinstance(other, schedule) else other)

    def __hash__(self) -> int:
        return hash(self.run_every)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.run_every, self.relative, self.nowfun)

    def __repr__(self) -> str:
        is_interval = isinstance(getattr(self, "run_every", None), timedelta)
        return f"<freq: {self.human_seconds}>" if is_interval else f"<{type(self).__name__}>"


class crontab_parser:  # noqa: N801 - Celery's public name
    """A parser of one crontab field that has `max_` values from `min_` on."""

    ParseException = ParseException

    def __init__(self, max_: int = 60, min_: int = 0) -> None:
        self._field = cron.field_of_size(max_, min_)

    def parse(self, spec: str) -> set[int]:
        """Return the values that a pattern selects. Raises ValueError for an invalid one."""
        return set(cron.expand(self._field, spec))


class _Omitted(str):
    """A default that can be told from the same text in an argument."""

    __slots__ = ()


_OMITTED_MINUTE = _Omitted("*")
_HOURS = 24


class crontab(BaseSchedule):  # noqa: N801 - Celery's public name
    """The local times at which all five fields match. Unlike in cron, both the day and the weekday must match.

    A field is a number, a collection of numbers, or a comma-separated list of ``5``, ``1-5``, ``*``, ``*/15`` and
    ``8-17/2``. Ranges may wrap around (``22-2``), and weekdays and months may be names (``fri-mon``). The attributes
    of the same names are the sets of matching values.

    Args:
        minute: From 0 to 59. The default is every minute, so ``crontab(hour=2)`` would be due 60 times a day. It is
            therefore required beside single hours.
        hour: From 0 to 23.
        day_of_week: From 0 to 7, of which both ends are Sunday.
        day_of_month: From 1 to 31.
        month_of_year: From 1 to 12.
        **kwargs: `nowfun` and `app`, as for `BaseSchedule`.

    Raises:
        TypeError: A field has the wrong type.
        ValueError: A field is invalid, the minute is missing, or the day exists in none of the months.
    """

    _omits_minute = False

    def __init__(
        self,
        minute: Cronspec = _OMITTED_MINUTE,
        hour: Cronspec = "*",
        day_of_week: Cronspec = "*",
        day_of_month: Cronspec = "*",
        month_of_year: Cronspec = "*",
        **kwargs: Any,
    ) -> None:
        self._omits_minute = minute is _OMITTED_MINUTE
        self.minute, self._orig_minute = _parse(cron.MINUTE, "*" if self._omits_minute else minute)
        self.hour, self._orig_hour = _parse(cron.HOUR, hour)
        self.day_of_week, self._orig_day_of_week = _parse(cron.DAY_OF_WEEK, day_of_week)
        self.day_of_month, self._orig_day_of_month = _parse(cron.DAY_OF_MONTH, day_of_month)
        self.month_of_year, self._orig_month_of_year = _parse(cron.MONTH_OF_YEAR, month_of_year)
        if not cron.has_a_date(self.day_of_month, self.month_of_year):
            raise ValueError(f"day_of_month={day_of_month!r} does not exist in month_of_year={month_of_year!r}")
        super().__init__(**kwargs)
        # A program that is written for Celery keeps running. Its workers and ``celeriac doctor`` report the mistake.
        if not is_tolerant() and (mistake := describe_missing_minute(self)):
            raise ValueError(f"crontab(hour={self._orig_hour!r}) {mistake}")

    @classmethod
    def from_string(cls: type[_CrontabT], crontab: str) -> _CrontabT:  # noqa: PYI019 - typing has Self from 3.11 only
        """Parse ``"minute hour day month weekday"``, which is cron's order, or a nickname such as ``@daily``.

        Raises:
            ValueError: The line is invalid, or has both a day and a weekday, of which cron needs only one to match.
        """
        refuse_ambiguous_line(crontab)
        return cls._from_line(crontab)

    @classmethod
    def _from_line(cls: type[_CrontabT], crontab: str) -> _CrontabT:  # noqa: PYI019 - typing has Self from 3.11 only
        fields = _NICKNAMES.get(crontab, crontab).split()
        if len(fields) != 5:
            raise ParseException(f"crontab {crontab!r} does not have five fields: minute hour day month weekday")
        minute, hour, day_of_month, month_of_year, day_of_week = fields
        return cls(minute, hour, day_of_week, day_of_month, month_of_year)

    def to_string(self) -> str:
        """Return the fields in the form that `from_string` parses."""
        minute, hour, day_of_week, day_of_month, month_of_year = self._fields()
        return " ".join(map(_as_text, (minute, hour, day_of_month, month_of_year, day_of_week)))

    def next_run_at(self, last_run_at: float, after: float, zone: tzinfo) -> float:
        """Return the first matching time later than `after`."""
        return cron.next_match(self.spec, zone, after)

    def remaining_delta(self, last_run_at: datetime, tz: Any = None) -> tuple[datetime, timedelta, datetime]:
        """Return `last_run_at`, the time on the local clock from it to the next run, and the current time."""
        zone = get_zone(tz or self.tz)
        last = self._timestamp(last_run_at)
        start = datetime.fromtimestamp(last, zone)
        due = datetime.fromtimestamp(self.next_run_at(last, last, zone), zone)
        return start, due - start, self.maybe_make_aware(self.now()).astimezone(zone)

    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        """Return whether a run is due within `beat_cron_starting_deadline`, and the seconds until the next one."""
        is_due, next_s = super().is_due(last_run_at)
        deadline = self.app.conf.beat_cron_starting_deadline if is_due else None
        if deadline:
            now = self._timestamp(self.now())
            oldest = now - (deadline.total_seconds() if isinstance(deadline, timedelta) else deadline)
            is_due = self.next_run_at(oldest, oldest, self.tz) <= now
        return schedstate(is_due, next_s)

    @property
    def spec(self) -> CronSpec:
        """The matching values of all fields."""
        return CronSpec(self.minute, self.hour, self.day_of_week, self.day_of_month, self.month_of_year)

    def _fields(self) -> tuple[Cronspec, ...]:
        days = (self._orig_day_of_week, self._orig_day_of_month, self._orig_month_of_year)
        return (self._orig_minute, self._orig_hour, *days)

    def __eq__(self, other: object) -> bool:
        return self.spec == other.spec if isinstance(other, crontab) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.spec)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self._fields(), {"nowfun": self.nowfun, "_tz": self._tz}

    def __repr__(self) -> str:
        return f"<crontab: {self.to_string()} (m/h/dM/MY/d)>"


def _is_ambiguous(line: str) -> bool:
    """Return whether a cron line has both a day and a weekday. Cron needs either to match, and `crontab` both.

    If one of them begins with ``*``, as ``*/2`` does, cron needs both too. Quartz's ``?`` is left to the parser's error.
    """
    fields = line.split()
    return len(fields) == 5 and not any(field.startswith(("*", "?")) for field in (fields[2], fields[4]))


def refuse_ambiguous_line(line: str) -> None:
    """Raise ValueError for a cron line with both a day and a weekday, except in a program for Celery."""
    if is_tolerant() or not _is_ambiguous(line):
        return
    minute, hour, day, month, weekday = line.split()
    raise ValueError(
        f"the cron line {line!r} has both a day and a weekday. To run on either, as cron does, use two entries: "
        f"'{minute} {hour} {day} {month} *' and '{minute} {hour} * {month} {weekday}'. To run only when both match, "
        f"write in Python: crontab({minute=}, {hour=}, day_of_month={day!r}, month_of_year={month!r}, "
        f"day_of_week={weekday!r})"
    )


def read_stored_line(line: str) -> crontab | str:
    """Return a stored cron line in a form that `maybe_schedule` accepts. There, both the day and the weekday must match."""
    if _is_ambiguous(line):
        with suppress(ValueError):  # an invalid entry is reported when it is loaded, and can still be paused
            return crontab._from_line(line)  # noqa: SLF001 - of this module
    return line


def describe_missing_minute(entry_schedule: object) -> str:
    """Return the mistake and its remedy if a crontab leaves out the minute of single hours, or else an empty string.

    ``crontab(hour=2)`` is due in every minute from 2:00 to 2:59, which is rarely intended. If any two of the hours are
    consecutive, as in ``hour="8-17"``, every minute may be meant, so that is not reported.
    """
    if not isinstance(entry_schedule, crontab) or not entry_schedule._omits_minute:  # noqa: SLF001 - of this module
        return ""
    hours = entry_schedule.hour
    if any((hour + 1) % _HOURS in hours for hour in hours):
        return ""
    return 'runs every minute of its hour; for one run, give the crontab minute=0, and for all 60, minute="*"'


def _parse(field: cron.CronField, spec: Any) -> tuple[frozenset[int], Cronspec]:
    """Return a field's values, and the field as it was given, which schedulers written for Celery store."""
    if type(spec) is str or type(spec) is int:
        return cron.expand_text(field, spec), spec
    reusable = list(spec) if hasattr(spec, "__next__") else spec
    return cron.expand(field, reusable), reusable


def _as_text(spec: Cronspec) -> str:
    if isinstance(spec, (str, int)):
        return str(spec).replace(" ", "")
    return ",".join(sorted(map(_as_text, spec), key=lambda text: (len(text), text)))


class solar(BaseSchedule):  # noqa: N801 - Celery's public name
    """A solar event at a place. Days on which it does not happen are skipped. Needs the extra ``solar``.

    Args:
        event: ``sunrise``, ``solar_noon``, ``sunset``, or ``dawn_`` or ``dusk_`` followed by ``civil``, ``nautical``
            or ``astronomical``.
        lat: The latitude in degrees, positive to the north.
        lon: The longitude in degrees, positive to the east.
        **kwargs: `nowfun` and `app`, as for `BaseSchedule`.

    Raises:
        ValueError: The event is unknown, or a coordinate is out of range.
        ImproperlyConfigured: The package ``ephem`` is not installed.
    """

    def __init__(self, event: str, lat: float, lon: float, **kwargs: Any) -> None:
        if event not in SOLAR_EVENTS:
            raise ValueError(f"event={event!r} is not one of {', '.join(SOLAR_EVENTS)}")
        if not -90 <= lat <= 90:
            raise ValueError(f"lat={lat!r} is not a latitude from -90 to 90")
        if not -180 <= lon <= 180:
            raise ValueError(f"lon={lon!r} is not a longitude from -180 to 180")
        load_ephem()
        self.event = event
        self.lat = lat
        self.lon = lon
        super().__init__(**kwargs)

    def next_run_at(self, last_run_at: float, after: float, zone: tzinfo) -> float | None:
        """Return the time of the first event later than `after`."""
        return next_solar_event(self.event, float(self.lat), float(self.lon), after)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, solar):
            return NotImplemented
        return (self.event, self.lat, self.lon) == (other.event, other.lat, other.lon)

    def __hash__(self) -> int:
        return hash((self.event, self.lat, self.lon))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.event, self.lat, self.lon)

    def __repr__(self) -> str:
        return f"<solar: {self.event} at latitude {self.lat}, longitude: {self.lon}>"


class clocked(BaseSchedule):  # noqa: N801 - named like the other schedules
    """One run at a given time. If that time has passed when the entry is added, the run counts as missed.

    Args:
        clocked_time: The time of the run. A naive datetime is in the entry's time zone.
        **kwargs: `nowfun` and `app`, as for `BaseSchedule`.
    """

    def __init__(self, clocked_time: datetime, **kwargs: Any) -> None:
        self.clocked_time = clocked_time
        super().__init__(**kwargs)

    def next_run_at(self, last_run_at: float, after: float, zone: tzinfo) -> float | None:
        """Return the time of the run if it is later than `after`."""
        due_at = self.clocked_time.replace(tzinfo=self.clocked_time.tzinfo or zone).timestamp()
        return due_at if due_at > after else None

    def __eq__(self, other: object) -> bool:
        return self.clocked_time == other.clocked_time if isinstance(other, clocked) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.clocked_time)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.clocked_time,)

    def __repr__(self) -> str:
        return f"<clocked: {self.clocked_time.isoformat()}>"


def maybe_schedule(s: Any, relative: bool = False, app: AppLike | None = None) -> Any:
    """Return a schedule for a value, bound to `app` if that is given.

    Seconds and timedeltas become a `schedule`, a string a `crontab` and a datetime `clocked`. Schedules and None are
    returned unchanged.

    Raises:
        TypeError: The value is none of these.
        ValueError: The string is not a valid crontab.
    """
    if isinstance(s, (int, float, timedelta)):
        return schedule(s, relative, app=app)
    if isinstance(s, str):
        s = crontab.from_string(s)
    elif isinstance(s, datetime):
        s = clocked(s)
    elif s is not None and (isinstance(s, type) or not hasattr(s, "is_due")):
        raise TypeError(f"schedule={s!r} is not a schedule; use seconds, a timedelta, a crontab or a datetime")
    if s is not None and app is not None:
        s.app = app
    return s
