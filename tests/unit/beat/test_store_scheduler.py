"""The default scheduler: due times, several schedulers, outages and policies."""

from __future__ import annotations

import itertools
import logging
from datetime import datetime, timedelta, timezone

import pytest

from celeriac.beat import BeatLazyFunc, InvalidEntry
from celeriac.schedules import crontab, schedule
from celeriac.signals import after_task_publish


def test_each_kind_of_schedule_is_sent_at_its_due_times(world):
    once = datetime(2027, 1, 4, 12, 0, 7, tzinfo=timezone.utc)
    scheduler = world.start(
        interval={"schedule": 50},
        cron={"schedule": crontab()},
        tokyo={"schedule": crontab(1, 21), "timezone": "Asia/Tokyo"},
        once={"schedule": once},
        off={"schedule": 1, "enabled": False},
    )
    world.run(130, scheduler)
    assert [sent["at"] for sent in world.sent] == world.due() == [7, 50, 60, 60, 100, 120]
    assert [world.due(name) for name in ("interval", "tokyo", "once")] == [[50, 100], [60], [7]]
    assert all(sent["celery_beat_task"] for sent in world.sent)
    world.run(1, world.start())
    assert len(world.sent) == 6


def test_several_schedulers_send_each_run_once(world):
    schedulers = [world.start(often={"schedule": 0.3}), world.start(), world.start()]
    for order in itertools.permutations(schedulers):
        world.run(1, *order)
    assert world.due() == [round(0.3 * number, 1) for number in range(1, 21)]


def test_schedulers_with_different_entries_send_all_of_them(world):
    schedulers = world.start(first={"schedule": 2}), world.start(second={"schedule": 3})
    world.run(6, *schedulers)
    assert (world.due("first"), world.due("second")) == ([2, 4, 6], [3, 6])


@pytest.mark.parametrize("survivor_is_new", [False, True])
def test_a_scheduler_that_dies_after_sending_delays_the_others_by_its_lease_and_nothing_is_skipped(
    world, survivor_is_new
):
    doomed, other = world.start(often={"schedule": 1, "missed": "skip"}), world.start()
    store = world.app._celeriac.state_store.backend("test")

    def cut_off(**_):
        store.close()

    world.clock.advance(1)
    after_task_publish.connect(cut_off)
    doomed.tick()
    after_task_publish.disconnect(cut_off)
    store.open()
    world.run(4.9, other)
    world.run(1.1, world.start() if survivor_is_new else other)
    assert world.due() == [1, 1, 2, 3, 4, 5, 6, 7]
    first, copy = world.sent[:2]
    assert first["id"] == copy["id"]
    assert first["celeriac_tick"]["copy"] != copy["celeriac_tick"]["copy"]
    assert 6 <= copy["at"] <= 6.05


POLICIES = {
    "once": ({}, [3600]),
    "skip": ({"missed": "skip"}, []),
    "all": ({"missed": "all"}, [600, 1200, 1800, 2400, 3000, 3600]),
    "all in time": ({"missed": "all", "deadline_s": 1000}, [3000, 3600]),
    "once in time": ({"deadline_s": 101}, [3600]),
    "once too late": ({"deadline_s": timedelta(seconds=99)}, []),
}


@pytest.mark.parametrize("outage", ["scheduler", "broker", "store"])
def test_missed_runs_follow_the_policy_of_each_entry(world, outage, caplog):
    scheduler = world.start(**{name: {"schedule": crontab("*/10"), **policy} for name, (policy, _) in POLICIES.items()})
    if outage == "scheduler":
        world.clock.advance(3700)
        scheduler = world.start()
    else:
        server = (
            world.app._celeriac.producer.broker()
            if outage == "broker"
            else world.app._celeriac.state_store.backend("test")
        )
        server.close()
        for _ in range(37):
            world.clock.advance(100)
            scheduler.tick()
        server.open()
        assert sum("cannot be sent now" in line for line in caplog.messages) == 1
    world.run(500, scheduler)
    assert {name: world.due(name) for name in POLICIES} == {name: [*due, 4200] for name, (_, due) in POLICIES.items()}


def test_a_year_of_missed_seconds_gives_one_run_and_the_starting_deadline_applies_to_crontabs(world, caplog):
    world.app.conf.beat_cron_starting_deadline = 3600
    world.start(often={"schedule": 1}, daily={"schedule": crontab(0, 8)}).close()
    world.clock.advance(365 * 86400 + 0.5)
    world.start()
    assert world.due() == [365 * 86400]
    assert {record.args[0] for record in caplog.records if record.levelno == logging.WARNING} == {"often", "daily"}


def test_an_entry_that_was_removed_disabled_or_rescheduled_in_the_code_has_no_missed_runs(world):
    often, kept = {"schedule": 10}, {"schedule": 7000}
    world.start(gone=often, off=often, moved={"schedule": crontab(0, 3)}, kept=kept)
    world.app.schedules.pause("moved")
    world.app.schedules.resume("moved")
    world.start(off={**often, "enabled": False}, moved={"schedule": crontab(0, 3)}, kept=kept)
    world.clock.advance(7200)
    world.start(gone=often, off=often, moved={"schedule": crontab(0, 13)}, kept=kept)
    assert [sent["periodic_task_name"] for sent in world.sent] == ["kept"]


@pytest.mark.parametrize(
    ("of_entry", "of_task"), [({"expires": 30}, None), ({"expires": timedelta(seconds=30)}, 1), ({}, 30)]
)
def test_options_jitter_and_lazy_arguments_reach_the_message(world, of_entry, of_task):
    world.task.expires = of_task
    options = {"queue": "reports", **of_entry, "headers": {"team": "a"}}
    fields = {"schedule": 1, "args": [BeatLazyFunc(next, itertools.count())], "jitter_s": 10, "options": options}
    world.run(60, world.start(report=fields))
    assert [sent["argsrepr"] for sent in world.sent[:2]] == ["[0]", "[1]"]
    assert {(sent["queue"], sent["team"]) for sent in world.sent} == {("reports", "a")}
    start = world.clock.wall() - 60
    times = [
        [datetime.fromisoformat(sent[key]).timestamp() - start for key in ("eta", "expires")] for sent in world.sent
    ]
    delays = [eta - due for (eta, _), due in zip(times, world.due(), strict=True)]
    assert 0 <= min(delays) < 3
    assert 7 < max(delays) <= 10
    assert {round(expires - eta) for eta, expires in times} == {30}


@pytest.mark.slow
@pytest.mark.parametrize("who", ["the same", "a new one", "one that ran beside it"])
def test_after_a_clock_that_was_ahead_a_scheduler_warns_and_continues(world, caplog, who):
    scheduler = world.start(often={"schedule": 10}, every={"schedule": 3600, "missed": "all"})
    world.clock.jump(86400)
    wrong = scheduler if who == "the same" else world.start()
    world.run(1, wrong)
    world.clock.jump(-86401)
    world.sent.clear()
    caplog.clear()
    world.run(3600, world.start() if who == "a new one" else scheduler)
    assert (world.due("often"), world.due("every")) == (list(range(10, 3601, 10)), [])
    warned = {record.args[0]: record.args[2] for record in caplog.records if record.levelno == logging.WARNING}
    assert warned == {"often": "its schedule continues from now", "every": "no run is sent until then"}


def test_a_schedule_with_its_own_is_due_is_sent_once_by_several_schedulers(world):
    class Patient(schedule):
        def is_due(self, last_run_at):
            return (self.now() - last_run_at).total_seconds() >= 5, 1

    world.run(11, world.start(custom={"schedule": Patient()}), world.start())
    assert [sent["at"] for sent in world.sent] == [5, 10]


def test_broken_entries_are_logged_and_do_not_stop_the_others(world, caplog):
    class Broken(schedule):
        def is_due(self, last_run_at):
            raise RuntimeError("no calendar")

    scheduler = world.start(
        zone={"schedule": 1, "timezone": "Mars/Olympus"},
        raises={"schedule": Broken()},
        unsendable={"schedule": 2, "args": [object()]},
        elsewhere={"schedule": 2, "task": "other.app"},
        good={"schedule": 1},
    )
    world.run(2, scheduler)
    assert (world.due("good"), world.due("elsewhere"), len(world.sent)) == ([1, 2], [2], 3)
    levels = {
        name: [r.levelno for r in caplog.records if repr(name) in r.getMessage()]
        for name in world.app.conf.beat_schedule
    }
    error, warning = [logging.ERROR], [logging.WARNING]
    assert levels == {"zone": error, "raises": error, "unsendable": error, "elsewhere": warning, "good": []}


def test_every_way_of_declaring_an_entry_survives_later_configuration(world):
    app = world.app

    @app.task(name="decorated", schedule={"schedule": 1, "kwargs": {"n": 1}})
    def decorated(n): ...

    @app.on_after_configure.connect
    def declare(sender, **_):
        sender.add_periodic_task(1, world.task.s("b"), name="signalled", queue="slow", overlap="skip")

    assert app.add_periodic_task(1, world.task.s(), ["a"]) == "note()"
    app.config_from_object({"beat_schedule": {"configured": {"task": "note", "schedule": 1}}})
    assert app.conf.beat_schedule["signalled"]["options"] == {"queue": "slow"}
    scheduler = world.start()
    scheduler.add(name="added", task="note", schedule=1)
    world.run(1, scheduler)
    names = {"decorated", "signalled", "note()", "configured", "added"}
    assert {sent["periodic_task_name"] for sent in world.sent} == scheduler.schedule.keys() == names
    app.conf.beat_schedule = {}
    assert "decorated" in app._celeriac.load_schedule()
    with pytest.raises(InvalidEntry, match="args and kwargs"):
        app.task(name="needs_an_argument", schedule=5)(lambda n: None)


@pytest.mark.parametrize("was_scheduled", [True, False])
def test_a_pause_follows_an_entry_through_two_renamings_and_a_rollback_and_reaches_no_other(world, was_scheduled):
    often = {"task": "note", "schedule": 10}
    schedules = world.app.schedules
    world.app.conf.beat_schedule = {"first": often, "sibling": often}
    if was_scheduled:
        world.start()
    schedules.pause("first")
    for name in ("second", "third", "first"):
        world.app.conf.beat_schedule = {name: often, "sibling": often, "rare": {**often, "schedule": 20}}
        assert [each.name for each in schedules.list() if not each.entry.enabled] == [name]
        assert not schedules.get(name).entry.enabled
        world.run(20, world.start())
    assert {sent["periodic_task_name"] for sent in world.sent} == {"sibling", "rare"}
    scheduler = world.start(third=often, added_later=often)
    schedules.resume("third")
    world.run(11, scheduler)
    assert world.due("third") == world.due("added_later") == [70]


def test_stored_changes_that_a_renaming_leaves_behind_are_logged(world, caplog):
    world.start(first={"schedule": 10})
    world.app.schedules.edit("first", schedule=500)
    world.run(10, world.start(second={"schedule": 10}))
    assert world.due("second") == [10]
    assert "'first' is no longer in the code; its stored changes (schedule)" in caplog.text


@pytest.mark.parametrize("keep_s", [100, None])
def test_a_finished_single_time_expires_and_is_not_sent_when_the_same_entry_is_added_later(world, keep_s):
    world.app.conf.beat_keep_finished_s = keep_s
    schedules = world.app.schedules
    soon = world.app.now() + timedelta(seconds=5)
    schedules.add("finished", "note", soon, replace=True)
    schedules.add("paused", "note", soon, enabled=False)
    schedules.add("coming", "note", soon + timedelta(days=1))
    schedules.add("rare", "note", 1000)
    schedulers = world.start(declared={"schedule": soon}), world.start()
    world.run(100, *schedulers)
    assert schedules.get("finished").total_run_count == 1
    world.run(70, *schedulers)
    kept = {"paused", "coming", "rare", "declared", *(() if keep_s else ["finished"])}
    assert {each.name for each in schedules.list()} == kept
    assert ("finished\nnote" in schedulers[0].store.runs.read()) == (keep_s is None)
    schedules.add("finished", "note", soon, replace=True)
    world.run(5, *schedulers, world.start())
    assert world.due("finished") == world.due("declared") == [5]


def test_adding_an_overdue_single_time_again_keeps_its_run(world):
    world.app.conf.beat_keep_finished_s = 100
    soon = world.app.now() + timedelta(seconds=5)
    world.app.schedules.add("overdue", "note", soon, replace=True)
    world.clock.advance(200)
    world.app.schedules.add("overdue", "note", soon, replace=True)
    world.run(5, world.start())
    assert world.due("overdue") == [5]
