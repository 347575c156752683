"""The import of Celery's schedule file. tests/shim/test_schedule_file.py reads one that Celery has written."""

from __future__ import annotations

import pickle
from collections import OrderedDict, deque
from datetime import datetime, timedelta, timezone
from fractions import Fraction
from http import HTTPStatus
from zoneinfo import ZoneInfo

import pytest

from celeriac.beat import ScheduleEntry, StoreScheduler


@pytest.fixture
def path(tmp_path):
    return tmp_path / "schedule"


def save(path, last_run_at, task="note", module="dbm.dumb"):
    arguments = (Fraction(1, 2), OrderedDict(a=1), deque([1, 2]), HTTPStatus.OK, {1}, datetime.now)
    entry = ScheduleEntry("often", task, last_run_at, schedule=10, args=arguments)
    with pytest.importorskip(module, exc_type=ImportError).open(str(path), "c") as database:
        database[b"entries"] = pickle.dumps({"often": entry})


def ago(world, seconds, zone=timezone.utc):
    return datetime.fromtimestamp(world.clock.wall() - seconds, zone)


def run(world, path, seconds):
    world.app.conf.beat_schedule = {"often": {"task": "note", "schedule": 10}}
    world.run(seconds, StoreScheduler(world.app, schedule_filename=str(path)))


def contents(path):
    return sorted(file.read_bytes() for file in path.parent.iterdir())


@pytest.mark.parametrize("module", ["dbm.dumb", "dbm.gnu", "dbm.ndbm", "dbm.sqlite3"])
@pytest.mark.parametrize("zone", [timezone(timedelta(hours=-3)), ZoneInfo("Asia/Tokyo")], ids=str)
def test_an_interval_continues_also_after_a_restart_and_the_file_is_kept(world, path, zone, module):
    save(path, ago(world, 7, zone), module=module)
    before = contents(path)
    run(world, path, 1)
    assert list(path.parent.glob("schedule.imported-*"))
    run(world, path, 13)
    assert world.due() == [3, 13]
    assert contents(path) == before


@pytest.mark.parametrize(("task", "due"), [("note", [-5, 5]), ("other", [10])])
def test_a_run_that_was_due_during_the_switch_is_sent_if_the_task_is_the_same(world, path, task, due):
    save(path, ago(world, 15), task)
    run(world, path, 11)
    assert world.due() == due


@pytest.mark.parametrize(("ago_s", "due"), [(2, [10, 29]), (1000, [10, 20, 30])], ids=["rollback", "stale file"])
def test_the_later_of_both_records_counts(world, path, ago_s, due):
    run(world, path, 11)
    world.clock.advance(10)
    save(path, ago(world, ago_s))
    run(world, path, 10)
    assert world.due() == due


def test_the_file_keeps_its_name_while_the_store_is_down(world, path):
    save(path, ago(world, 7))
    store = world.app._celeriac.state_store.backend("test")
    store.close()
    run(world, path, 1)
    store.open()
    run(world, path, 5)
    assert world.due() == [3]


def test_an_unreadable_file_is_reported_and_left_alone(world, path, caplog):
    path.write_text("not a database")
    run(world, path, 11)
    assert world.due() == [10]
    assert "Cannot read Celery's last runs" in caplog.text
    assert path.read_text() == "not a database"
