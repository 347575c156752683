"""Celery's scheduler classes, on which other schedulers are built."""

from __future__ import annotations

import dbm
import pickle
import shelve
from contextlib import closing
from datetime import timedelta
from types import MappingProxyType

import pytest

from celeriac.beat import PersistentScheduler, Scheduler, Service
from celeriac.exceptions import ImproperlyConfigured
from celeriac.schedules import crontab, schedule
from celeriac.signals import beat_init


def test_a_scheduler_sends_one_due_entry_per_tick_and_passes_those_that_are_not_due(world):
    class Never(schedule):
        def is_due(self, last_run_at):
            return False, None

    world.app.conf.beat_schedule = {"never": {"task": "note", "schedule": Never()}}
    scheduler = Scheduler(world.app, max_interval=7)
    assert scheduler.tick() <= 7
    earlier = world.app.now() - timedelta(minutes=5)
    for name in "ab":
        scheduler.add(name=name, task="note", schedule=crontab(), args=[name], last_run_at=earlier)
    assert [scheduler.tick() > 0 for _ in range(3)] == [False, False, True]
    assert sorted(sent["argsrepr"] for sent in world.sent) == ["['a']", "['b']"]
    assert (scheduler.schedule["a"].total_run_count, scheduler.schedule["a"].last_run_at) == (1, world.app.now())


def test_the_file_keeps_runs_until_the_entry_is_removed_the_zone_changes_or_it_is_corrupt(world, tmp_path):
    def runs(*names: str) -> dict[str, int]:
        world.app.conf.beat_schedule = {name: {"task": "note", "schedule": crontab()} for name in names}
        scheduler = PersistentScheduler(world.app, schedule_filename=tmp_path / "schedule")
        world.clock.advance(60)
        while not scheduler.tick():
            pass
        counts = {name: entry.total_run_count for name, entry in scheduler.schedule.items()}
        scheduler.close()
        return counts

    assert runs("a", "b") == {"a": 1, "b": 1}
    assert runs("a") == {"a": 2}
    assert runs("a", "b") == {"a": 3, "b": 1}
    world.app.conf.timezone = "Asia/Tokyo"
    assert runs("a") == {"a": 1}
    for file in tmp_path.iterdir():
        file.write_text("not a database")
    assert runs("a") == {"a": 1}


@pytest.mark.parametrize("key", [b"entries", b"tz", b"utc_enabled"])
def test_a_file_with_any_damaged_record_is_replaced(world, tmp_path, key):
    path = str(tmp_path / "schedule")
    world.app.conf.beat_schedule = {"a": {"task": "note", "schedule": 1}}
    PersistentScheduler(world.app, schedule_filename=path).close()
    with dbm.open(path, "w") as file:
        file[key] = bytes(8)
    with closing(PersistentScheduler(world.app, schedule_filename=path)) as scheduler:
        assert list(scheduler.schedule) == ["a"]


def test_a_file_that_opens_but_refuses_every_write_is_replaced(world, tmp_path, monkeypatch):
    path = str(tmp_path / "schedule")
    # A read-only mapping stands for a damaged gdbm file, since Python may be built without gdbm.
    damaged = shelve.Shelf(MappingProxyType({b"entries": pickle.dumps({})}), writeback=True)
    files = iter([damaged, shelve.Shelf({}, writeback=True)])
    monkeypatch.setattr(shelve, "open", lambda *_, **__: next(files))
    world.app.conf.beat_schedule = {"a": {"task": "note", "schedule": 1}}
    with closing(PersistentScheduler(world.app, schedule_filename=path)) as scheduler:
        assert list(scheduler.schedule) == ["a"]


def test_a_last_run_in_the_future_is_reported_and_holds_up_only_an_entry_that_never_ran(world, tmp_path, caplog):
    tomorrow = world.app.now() + timedelta(days=1)
    often = {"task": "note", "schedule": 10}
    world.app.conf.beat_schedule = {"ran": often, "put off": {**often, "last_run_at": tomorrow}}
    for jump_s in (0, 3600, -3600):
        world.clock.jump(jump_s)
        scheduler = PersistentScheduler(world.app, schedule_filename=tmp_path / "schedule")
        scheduler.tick()
        world.clock.advance(10)
        scheduler.populate_heap()
        scheduler.tick()
        scheduler.close()
    assert [sent["at"] for sent in world.sent] == [10, 3610, 3620, 30]
    assert "'ran': its last run is recorded 3600 s in the future" in caplog.text
    assert caplog.text.count("no run is sent until then") == 3


def test_a_service_signals_ticks_syncs_and_closes(world):
    calls = []

    class Own(Scheduler):
        def tick(self):
            calls.append("tick")
            service.stop()
            return 60

        def sync(self):
            calls.append("sync")

    def started(sender, **_):
        calls.append(sender.scheduler.max_interval)

    service = Service(world.app, max_interval=9, scheduler_cls=Own)
    beat_init.connect(started)
    service.start()
    assert calls == [9, "tick", "sync", "sync"]


def test_a_scheduler_is_found_by_celerys_name_and_an_unknown_one_is_refused(world):
    assert (
        type(Service(world.app, scheduler_cls="celery.beat:PersistentScheduler").get_scheduler(lazy=True))
        is PersistentScheduler
    )
    with pytest.raises(ImproperlyConfigured, match=r"beat_scheduler .*'no_such_alias'"):
        Service(world.app, scheduler_cls="no_such_alias").get_scheduler()
