"""Crontabs, intervals, solar events and one-off times."""

from __future__ import annotations

import pickle
import subprocess
import sys
from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from celeriac import Celeriac
from celeriac.exceptions import NoEffectWarning
from celeriac.schedules import ParseException, clocked, crontab, crontab_parser, maybe_schedule, schedule, solar

UTC = timezone.utc
BERLIN = ZoneInfo("Europe/Berlin")


def runs(of, start: datetime, end: datetime) -> list[float]:
    found, at = [], start.timestamp()
    while (at := of.next_run_at(at, at, start.tzinfo)) is not None and at < end.timestamp():
        found.append(at)
    return found


def shown(of, start: datetime, hours: float, form: str = "%H:%M%z") -> str:
    end = start.astimezone(UTC) + timedelta(hours=hours)
    return " ".join(datetime.fromtimestamp(at, start.tzinfo).strftime(form) for at in runs(of, start, end))


@pytest.mark.parametrize(
    ("field", "spec", "values"),
    [
        ("minute", "*/15", {0, 15, 30, 45}),
        ("minute", "*/60", {0}),
        ("minute", "1, 2", {1, 2}),
        ("minute", range(3), {0, 1, 2}),
        ("hour", "8-17/4,23", {8, 12, 16, 23}),
        ("hour", "22-2", {22, 23, 0, 1, 2}),
        ("hour", "22-4/3", {22, 1, 4}),
        ("hour", "5-5", {5}),
        ("day_of_week", "fri-mon", {5, 6, 0, 1}),
        ("day_of_week", "mon-sun", set(range(7))),
        ("day_of_week", "Monday,THU", {1, 4}),
        ("day_of_week", 7, {0}),
        ("day_of_week", "5-7", {5, 6, 0}),
        ("day_of_week", "7-2", {0, 1, 2}),
        ("day_of_month", "*/10", {1, 11, 21, 31}),
        ("month_of_year", "*/3", {1, 4, 7, 10}),
        ("month_of_year", "november-feb", {11, 12, 1, 2}),
    ],
)
def test_a_crontab_field_selects_its_values(field, spec, values):
    assert getattr(crontab(**{"minute": 0, field: spec}), field) == values


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"minute": 60}, ValueError),
        ({"minute": "5/15"}, ParseException),
        ({"minute": "*/0"}, ParseException),
        ({"hour": "1,,2"}, ParseException),
        ({"hour": -1}, ParseException),
        ({"hour": []}, ValueError),
        ({"hour": 1.5}, TypeError),
        ({"day_of_week": 8}, ValueError),
        ({"day_of_month": "L"}, ValueError),
        ({"day_of_month": 31, "month_of_year": "feb,apr"}, ValueError),
    ],
)
def test_an_invalid_crontab_field_is_refused_by_name(fields, error):
    with pytest.raises(error, match=f"^{next(iter(fields))}="):
        crontab(**fields)


def test_a_string_has_crons_order_and_positions_have_celerys():
    assert crontab.from_string("1 2 3 4 *") == crontab(1, 2, "*", 3, 4)
    assert crontab.from_string("1 2 * 4 5") == crontab(1, 2, 5, "*", 4)
    assert crontab.from_string("@daily") == crontab(0, 0)
    assert crontab({30, 5}, iter([1, 2])).to_string() == "5,30 1,2 * * *"
    assert crontab_parser(7).parse("sat-sun") == {6, 0}
    with pytest.raises(ParseException, match="five fields"):
        crontab.from_string("1 2 3")
    with pytest.raises(ParseException, match=r"use crontab\.from_string"):
        crontab("0,30 9 * * *")


@pytest.mark.parametrize("hour", [3, "*/3", "2,14"])
def test_a_crontab_needs_a_minute_beside_single_hours(hour):
    with pytest.raises(ValueError, match="give the crontab minute=0"):
        crontab(hour=hour)


def test_a_line_with_a_day_and_a_weekday_is_refused_with_both_ways_to_write_it():
    with pytest.raises(ValueError, match="has both a day and a weekday") as caught:
        crontab.from_string("0 9 1-7 * mon")

    text = str(caught.value)
    assert "'0 9 1-7 * *' and '0 9 * * mon'" in text
    assert eval(text[text.index("crontab(") :]) == crontab(0, 9, "mon", "1-7")


def test_a_line_that_means_the_same_in_cron_is_accepted_and_an_invalid_one_gets_no_such_advice():
    assert crontab.from_string("0 3 */2 * mon") == crontab(0, 3, "mon", "*/2")
    with pytest.raises(ParseException):
        crontab.from_string("0 3 ? * mon")


def test_the_day_and_the_weekday_must_both_match():
    start = datetime(2027, 1, 1, tzinfo=UTC)
    assert shown(crontab(0, 0, day_of_week=5, day_of_month=13), start, 24 * 700, "%F") == "2027-08-13 2028-10-13"
    assert shown(crontab(0, 0, "mon", 29, 2), start, 24 * 366 * 20, "%F") == "2044-02-29"


@pytest.mark.parametrize(
    ("day", "text", "expected"),
    [
        ((3, 28), "30 2", "03:30+0200"),
        ((3, 28), "0 2,3", "03:00+0200"),
        ((3, 28), "15,45 2", "03:15+0200 03:45+0200"),
        ((3, 28), "30 1-3", "01:30+0100 03:30+0200"),
        ((3, 28), "0 */2", "03:00+0200 04:00+0200"),
        ((10, 31), "30 2", "02:30+0200"),
        ((10, 31), "*/30 2", "02:00+0200 02:30+0200"),
        ((10, 31), "0 *", "02:00+0200 02:00+0100 03:00+0100"),
    ],
)
def test_clock_changes_neither_lose_nor_repeat_a_run(day, text, expected):
    start = datetime(2027, *day, 1, 20, tzinfo=BERLIN)
    assert shown(crontab.from_string(f"{text} * * *"), start, 3) == expected


def test_a_start_in_the_repeated_hour_is_not_due():
    now = datetime(2027, 10, 31, 2, 10, fold=1, tzinfo=BERLIN)
    assert crontab(30, 2, nowfun=lambda: now).is_due(now) == (False, 24 * 3600 + 20 * 60)


ZONES = [
    "Europe/Berlin",
    "America/New_York",
    "Australia/Lord_Howe",
    "America/Santiago",
    "America/Havana",
    "Asia/Kathmandu",
    "Pacific/Chatham",
    "Africa/Casablanca",
    "Antarctica/Troll",
    "Europe/Dublin",
]
PATTERNS = ["30 2 * * *", "0 0 * * *", "15,45 1-3 * * sun", "45 * * * sat-sun", "0,30 23-2 1-7,25-31 3,4,9-11 *"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ZONES)
def test_a_year_of_runs_equals_watching_the_clock(name):
    """The oracle reads the local clock every 15 minutes, and never converts a local time to an instant."""
    zone, step = ZoneInfo(name), timedelta(minutes=15)
    start, end = datetime(2027, 1, 1, 0, 5, tzinfo=UTC), datetime(2028, 1, 1, tzinfo=UTC)
    readings = []  # (instant, the local time that it stands for, whether the clock has shown that time before)
    instant = start + timedelta(minutes=10)
    latest = (instant - step).astimezone(zone).replace(tzinfo=None)
    while instant < end:
        local = instant.astimezone(zone).replace(tzinfo=None)
        readings.append((instant, local, local <= latest))
        skipped = range((local - latest) // step - 1)
        readings += [(instant + number * step, latest + (number + 1) * step, False) for number in skipped]
        latest, instant = max(latest, local), instant + step
    for pattern in PATTERNS:
        tab = crontab.from_string(pattern)
        expected = {
            instant.timestamp()
            for instant, local, is_repeat in readings
            if local.minute in tab.minute
            and local.hour in tab.hour
            and local.day in tab.day_of_month
            and local.month in tab.month_of_year
            and (local.weekday() + 1) % 7 in tab.day_of_week
            and (not is_repeat or len(tab.hour) == 24)
        }
        assert runs(tab, start.astimezone(zone), end) == sorted(expected), pattern


def test_an_interval_is_elapsed_time_unless_it_is_relative():
    start = datetime(2027, 3, 27, 12, 20, tzinfo=BERLIN)
    assert shown(schedule(timedelta(days=1)), start, 25, "%d %H:%M") == "28 13:20"
    assert shown(schedule(timedelta(minutes=90), relative=True), start, 1, "%H:%M") == "13:00"
    autumn = datetime(2027, 10, 30, 12, 20, tzinfo=BERLIN)
    assert shown(schedule(timedelta(days=1), relative=True), autumn, 48, "%d %H:%M") == "31 00:00 01 00:00"
    assert schedule(0.1).next_run_at(100.0, 100.3, UTC) == 100.4
    assert schedule(-3).seconds == 0


def test_is_due_gives_the_seconds_until_the_next_check():
    now = datetime(2027, 1, 5, 10, 0, 30, tzinfo=UTC)
    with Celeriac(broker="memory://", timezone="UTC") as app:
        assert schedule(10, nowfun=lambda: now).is_due(now - timedelta(seconds=4)) == (False, 6)
        assert schedule(10, nowfun=lambda: now).is_due(now - timedelta(seconds=11)) == (True, 10)
        daily, last = crontab(0, 8, nowfun=lambda: now), now - timedelta(days=3)
        assert daily.is_due(last) == (True, 22 * 3600 - 30)
        app.conf.beat_cron_starting_deadline = 3600
        assert not daily.is_due(last)[0]
        app.conf.beat_cron_starting_deadline = 14400
        assert daily.is_due(last)[0]


def test_the_time_zone_is_the_apps_unless_the_schedule_has_its_own():
    with Celeriac(broker="memory://", timezone="Europe/Berlin"):
        assert crontab().tz == crontab(nowfun=lambda: datetime.now(UTC)).tz == BERLIN
        assert crontab(nowfun=lambda: datetime.now(ZoneInfo("Asia/Tokyo"))).tz == ZoneInfo("Asia/Tokyo")


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        ("dawn_astronomical", "04:10:39"),
        ("dawn_nautical", "04:51:28"),
        ("dawn_civil", "05:30:43"),
        ("sunrise", "06:03:57"),
        ("solar_noon", "12:08:02"),
        ("sunset", "18:13:08"),
        ("dusk_civil", "18:46:28"),
        ("dusk_nautical", "19:25:53"),
        ("dusk_astronomical", "20:06:57"),
    ],
)
def test_solar_events_in_london_are_celerys(event, expected):
    (at,) = runs(solar(event, 51.5, -0.13), datetime(2027, 3, 20, tzinfo=UTC), datetime(2027, 3, 21, tzinfo=UTC))
    assert abs(at - datetime.fromisoformat(f"2027-03-20T{expected}+00:00").timestamp()) <= 1


def test_polar_days_have_no_sunset_and_no_other_sunset_is_lost():
    start = datetime(2027, 1, 1, tzinfo=UTC)
    days = shown(solar("sunset", 69.65, 18.96), start, 24 * 365, "%m-%dT%H:%M").split()
    assert len(days) == 248
    assert days[days.index("05-17T22:18") + 1] == "07-26T22:17"
    with pytest.raises(ValueError, match="lat=91"):
        solar("sunset", 91, 0)


def test_plain_values_become_schedules_that_compare_and_pickle():
    moment = datetime(2027, 1, 1, 9)  # noqa: DTZ001 - in the entry's zone
    made = [*map(maybe_schedule, (90, "*/5 1 * * *", moment)), solar("sunrise", 1, 2)]
    assert made == [schedule(timedelta(seconds=90)), crontab("*/5", 1), clocked(moment), solar("sunrise", 1, 2)]
    assert pickle.loads(pickle.dumps(made)) == made
    assert shown(made[2], datetime(2026, 12, 1, tzinfo=BERLIN), 24 * 90) == "09:00+0100"
    with pytest.raises(TypeError, match="schedule="):
        maybe_schedule([1])


def test_creating_a_crontab_needs_no_app_and_imports_little():
    program = """
import sys, celeriac
celeriac.Celeriac
before = set(sys.modules)
from celeriac.schedules import crontab
crontab(minute=0, hour=3)
print(celeriac._state.has_current_app(), [name for name in set(sys.modules) - before if "schedule" not in name and "bisect" not in name])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "False []\n"


@pytest.mark.parametrize(("field", "text"), [("minute", "*/90"), ("hour", "*/48")])
def test_a_step_that_is_longer_than_its_field_is_reported(field, text):
    with pytest.warns(NoEffectWarning, match=f"{field}=.* use an interval"):
        assert getattr(crontab(**{"minute": 0, field: text}), field) == {0}


@pytest.mark.parametrize("name", ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe"])
@pytest.mark.parametrize("hour", ["1", "2", "*"])
def test_a_zone_of_dateutil_gives_the_same_times_as_the_standard_one(name, hour):
    """Such a zone has no hash. In dateutil 2.9, it also gives a skipped time one offset for both values of `fold`."""
    tz = pytest.importorskip("dateutil.tz")
    every = crontab(minute=15, hour=hour, day_of_week="sun")
    at = datetime(2030, 1, 1, tzinfo=BERLIN).timestamp()
    end_at = datetime(2031, 1, 1, tzinfo=BERLIN).timestamp()
    while at < end_at:
        expected_at = every.next_run_at(at, at, ZoneInfo(name))
        assert every.next_run_at(at, at, tz.gettz(name)) == expected_at
        at = expected_at
