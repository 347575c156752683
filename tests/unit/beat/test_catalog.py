"""Changing periodic tasks at run time with `app.schedules` and ``celeriac schedule``."""

from __future__ import annotations

import json
import time
from datetime import datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from celeriac.beat import EntryNotFound, InvalidEntry
from celeriac.exceptions import CeleriacWarning, NoEffectWarning
from celeriac.schedules import crontab, schedule, solar


def test_a_running_scheduler_follows_each_change_within_a_second(world):
    schedules, scheduler = world.app.schedules, world.start()
    schedules.add("poll", world.task.s("a").set(queue="fast"), 1)
    world.run(2, scheduler)
    schedules.pause("poll")
    world.run(10, scheduler)
    assert schedules.get("poll").next_run_at is None
    schedules.resume("poll")
    world.run(1, scheduler)
    schedules.edit("poll", schedule=timedelta(seconds=3), args=["b"])
    world.run(6, scheduler)
    info = schedules.get("poll")
    assert (info.source, info.total_run_count, info.last_task_id) == ("store", 5, world.sent[-1]["id"])
    assert info.next_run_at - info.last_run_at == timedelta(seconds=3)
    schedules.remove("poll")
    world.run(10, scheduler)
    assert [(sent["at"], sent["argsrepr"][2]) for sent in world.sent] == list(
        zip((1, 2, 13, 16, 19), "aaabb", strict=True)
    )
    assert {sent["queue"] for sent in world.sent} == {"fast"}
    assert schedules.list() == []
    assert schedules.add("poll", "note", 1).total_run_count == 0


def test_an_entry_in_the_code_can_be_paused_edited_and_restored(world):
    schedules = world.app.schedules
    world.start(report={"schedule": 10})
    schedules.pause("report")
    world.run(25, scheduler := world.start())
    assert schedules.resume("report").source == "code"
    assert schedules.edit("report", schedule=2).source == "edited"
    world.run(4, scheduler)
    schedules.remove("report")
    world.run(10, scheduler)
    assert world.due() == [27, 29, 39]
    with pytest.raises(InvalidEntry, match="declared in the code"):
        schedules.remove("report")
    with pytest.raises(InvalidEntry, match="already taken"):
        schedules.add("report", "note", 5, replace=True)


def test_adding_the_same_entry_again_does_not_postpone_it(world):
    first = world.app.schedules.add("daily", "note", timedelta(days=1))
    world.clock.advance(100)
    assert world.app.schedules.add("daily", "note", timedelta(days=1), replace=True) == first
    with pytest.raises(InvalidEntry, match="already taken"):
        world.app.schedules.add("daily", "note", 5)


def test_trigger_sends_a_paused_entry_without_a_scheduler(world):
    world.app.schedules.add("report", "note", "@daily", kwargs={"text": Decimal("1.5")}, enabled=False)
    result = world.app.schedules.trigger("report")
    assert [(sent["id"], sent["kwargsrepr"]) for sent in world.sent] == [(result.id, "{'text': Decimal('1.5')}")]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (crontab({0, 30}, 9, "sat"), ["01-09 09:00", "01-09 09:30"]),
        (schedule(3600, relative=True), ["01-04 18:00", "01-04 19:00"]),
        (solar("solar_noon", 28.6, 77.2), ["01-05 12:26", "01-06 12:26"]),
        (datetime(2027, 2, 1, 9), ["02-01 09:00"]),  # noqa: DTZ001 - in the entry's zone
    ],
)
def test_each_kind_of_schedule_is_stored_and_gives_its_next_runs_in_the_entrys_zone(world, given, expected):
    world.app.schedules.add("entry", "note", given, timezone=ZoneInfo("Asia/Kolkata"))
    assert [f"{at:%m-%d %H:%M}" for at in world.app.schedules.next("entry", 2)] == expected


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"schedule": "0 0 31 2 *"}, "day_of_month='31'"),
        ({"schedule": 0}, "schedule=0"),
        ({"schedule": type("Own", (schedule,), {})(5)}, "cannot be stored"),
        ({"timezone": "Europe/Atlantis"}, "timezone='Europe/Atlantis'"),
        ({"args": [1, 2]}, "args and kwargs: "),
        ({"args": "text"}, "args='text'"),
        ({"args": [object()]}, "args cannot be stored"),
        ({"options": {"expires": "soon"}}, "options: expires='soon'"),
        ({"missed": "some"}, "missed='some'"),
        ({"jitter_s": -1}, "jitter_s=-1"),
        ({"overlaps": "skip"}, "did you mean overlap"),
    ],
)
def test_an_invalid_field_is_refused_by_name_and_changes_nothing(world, fields, text):
    schedules = world.app.schedules
    before = [schedules.add("good", "note", 5)]
    with pytest.raises(InvalidEntry, match=f"'bad': .*{text}"):
        schedules.add("bad", "note", **{"schedule": 5, **fields})
    with pytest.raises(InvalidEntry, match=f"'good': .*{text}"):
        schedules.edit("good", **fields)
    assert schedules.list() == before


@pytest.mark.parametrize(("field", "value"), [("timezone", "Asia/Tokyo"), ("enabled", False), ("overlap", "skip")])
def test_a_field_among_the_options_causes_a_warning(world, field, value):
    with pytest.warns(NoEffectWarning, match=f"'misplaced': {field} has no effect in options"):
        world.app.schedules.add("misplaced", "note", 5, options={field: value})


def test_unknown_names_and_invalid_entries_in_the_code_are_reported(world):
    world.app.conf.beat_schedule = {"broken": {"task": "note"}}
    schedules = world.app.schedules
    with pytest.warns(CeleriacWarning, match="other.task is not registered"):
        schedules.add("elsewhere", "other.task", 5)
    assert [info.error and "schedule is missing" in info.error for info in schedules.list()] == [True, None]
    for method in (schedules.get, schedules.pause, schedules.resume, schedules.trigger, schedules.remove):
        with pytest.raises(EntryNotFound, match="'nothing'"):
            method("nothing")


@pytest.fixture
def command(world, capsys, monkeypatch):
    """Runs ``celeriac schedule`` in New York, and returns its output."""

    def run(*words: str, code: int = 0) -> str:
        assert world.app.start(["schedule", *words]) == code
        return "".join(capsys.readouterr())

    monkeypatch.setenv("TZ", "America/New_York")
    time.tzset()
    yield run
    monkeypatch.undo()
    time.tzset()


@pytest.mark.posix("needs time.tzset")
def test_the_command_line_warns_of_a_single_run_whose_time_has_passed(world, command):
    assert "Warning" not in command("add", "coming", "note", "--at", "2040-01-01T09:00")
    assert "Warning: 2020-01-01T09:00:00 has passed" in command("add", "past", "note", "--at", "2020-01-01T09:00")
    assert "Warning: 2021-01-01T09:00:00 has passed" in command("edit", "coming", "--at", "2021-01-01T09:00")

    command("pause", "coming")
    assert "Warning" not in command("edit", "coming", "--at", "2040-01-01T09:00")


@pytest.mark.posix("needs time.tzset")
def test_the_command_line_manages_entries_and_shows_local_time(world, command):
    added = command("add", "report", "note", "--cron", "30 7 * * tue", "--timezone", "Europe/Berlin", "--queue", "slow")
    assert added == "Added report. Next run: Tue 2027-01-05 01:30:00 EST\n"
    assert (
        command("next", "report", "-n", "1") == "Tue 2027-01-05 01:30:00 EST  report  (Tue 2027-01-05 07:30:00 CET)\n"
    )
    command("add", "poll", "note", "--every", "12h", "-a", '["x"]', "--missed", "skip")
    assert [line.split()[4] for line in command("next", "-n", "3").splitlines()] == ["poll", "report", "poll"]
    command("edit", "report", "--expires", "5m")
    command("pause", "poll")
    assert "paused" in command()
    assert command("next", "poll").startswith("poll is paused.")
    poll, report = json.loads(command("list", "--json"))
    assert (poll["schedule"], poll["enabled"], poll["missed"], poll["args"]) == ("every 12h", False, "skip", ["x"])
    assert report["options"] == {"queue": "slow", "expires": 300}
    assert "Next run" in command("resume", "poll")
    assert command("trigger", "poll").strip() == world.sent[0]["id"]
    assert command("remove", "poll") == "Removed poll.\n"
    assert "no periodic task named 'poll'" in command("remove", "poll", code=1)
    assert "day_of_month" in command("add", "bad", "note", "--cron", "0 0 31 2 *", code=65)
    assert "--every" in command("add", "bad", "note", "--every", "soon", code=2)


@pytest.mark.parametrize("option", [{"durable": True}, {"atomic": True}, {"debounce": 5}], ids=str)
def test_a_fixed_id_is_refused_for_a_task_whose_calls_are_told_apart_by_id(world, option):
    task = world.app.task(name="by_id", **option)(lambda: None)
    with pytest.raises(InvalidEntry, match="each run needs its own id; remove task_id"):
        world.app.add_periodic_task(10, task.s(), task_id="nightly")
