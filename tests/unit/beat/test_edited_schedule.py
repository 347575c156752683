"""Edits of `scheduler.schedule` apply, as those of a receiver of `beat_init` do in Celery 5.7."""

from datetime import datetime, timezone

import pytest

from celeriac.beat import ScheduleEntry, StoreScheduler
from celeriac.schedules import schedule

A = ("a", "()", "celery")
B = ("b", "()", "celery")
FIELDS = {"task": "note", "schedule": 10}


def new_entry(scheduler, every_s=10):
    return scheduler.Entry(name="b", task="note", schedule=every_s, app=scheduler.app)


def make_scheduler(world):
    world.app.conf.beat_schedule = {"a": {"task": "note", "schedule": 10}}
    return StoreScheduler(world.app)


EDITS = {
    "read": (lambda scheduler: scheduler.schedule, [A]),
    "delete": (lambda scheduler: scheduler.schedule.pop("a"), []),
    "add": (lambda scheduler: scheduler.schedule.update(b=new_entry(scheduler)), [A, B]),
    "add fields": (lambda scheduler: scheduler.schedule.update(b=FIELDS), [A, B]),
    "replace all": (lambda scheduler: setattr(scheduler, "schedule", {"b": new_entry(scheduler)}), [B]),
    "arguments": (lambda scheduler: setattr(scheduler.schedule["a"], "args", ["x"]), [("a", "['x']", "celery")]),
    "option": (lambda scheduler: scheduler.schedule["a"].options.update(queue="q"), [("a", "()", "q")]),
    "interval": (lambda scheduler: setattr(scheduler.schedule["a"], "schedule", schedule(5)), [A, A]),
}


@pytest.mark.slow
@pytest.mark.parametrize("is_read_again", [False, True])
@pytest.mark.parametrize("has_ticked", [False, True])
@pytest.mark.parametrize(("edit", "runs"), EDITS.values(), ids=EDITS)
def test_an_edit_applies_and_leaves_the_settings_alone(world, edit, runs, has_ticked, is_read_again):
    scheduler = make_scheduler(world)
    if has_ticked:
        world.run(0, scheduler)
    edit(scheduler)
    if is_read_again:
        assert set(scheduler.schedule) == {name for name, *_ in runs}
    world.run(11, scheduler)
    assert sorted((run["periodic_task_name"], run["argsrepr"], run["queue"]) for run in world.sent) == runs
    assert world.app.conf.beat_schedule == {"a": {"task": "note", "schedule": 10}}


def test_entries_that_are_edited_at_each_start_keep_their_progress(world):
    for _ in range(2):
        scheduler = make_scheduler(world)
        scheduler.schedule["a"].schedule = schedule(30)
        scheduler.schedule["b"] = new_entry(scheduler, 30)
        world.run(20, scheduler)
        scheduler.close()
    assert world.due("a") == world.due("b") == [30]


def test_an_edit_of_a_stored_entry_is_refused(world, caplog):
    world.app.schedules.add("stored", "note", 10)
    scheduler = make_scheduler(world)
    del scheduler.schedule["stored"]
    world.run(11, scheduler)
    assert world.due("stored") == [10]
    assert "use app.schedules" in caplog.text


EDITS_OF_THE_SETTING = {
    "add_periodic_task": (lambda app: app.add_periodic_task(10, "note", name="b"), [A, B]),
    "add": (lambda app: app.conf.beat_schedule.update(b=FIELDS), [A, B]),
    "delete": (lambda app: app.conf.beat_schedule.pop("a"), []),
    "replace all": (lambda app: app.conf.update(beat_schedule={"b": FIELDS}), [B]),
    "interval": (lambda app: app.conf.beat_schedule["a"].update(schedule=5), [A, A]),
}


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize(("edit", "runs"), EDITS_OF_THE_SETTING.values(), ids=EDITS_OF_THE_SETTING)
def test_an_edit_of_the_setting_applies_until_the_first_tick(world, edit, runs, is_read):
    scheduler = make_scheduler(world)
    if is_read:
        assert set(scheduler.schedule) == {"a"}
    edit(world.app)
    if is_read:
        assert set(scheduler.schedule) == {name for name, *_ in runs}
    world.run(11, scheduler)
    assert sorted((run["periodic_task_name"], run["argsrepr"], run["queue"]) for run in world.sent) == runs


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (10, "the entry must be a dict"),
        ({"task": "note"}, "schedule is missing"),
        (ScheduleEntry("b", "note", datetime.now(timezone.utc), schedule=10, args=5), "args=5 is not a list"),
    ],
)
def test_an_invalid_value_is_logged_and_the_other_entries_run(world, caplog, value, error):
    scheduler = make_scheduler(world)
    scheduler.schedule["b"] = value
    world.run(11, scheduler)
    assert [run["periodic_task_name"] for run in world.sent] == ["a"]
    assert f"periodic task 'b': {error}" in caplog.text
