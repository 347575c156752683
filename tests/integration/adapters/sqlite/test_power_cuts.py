"""What survives a power cut, and how many flushes that costs.

The system call that flushes is wrapped. A copy of the files at the last flush stands for the disk after a power cut.
"""

from __future__ import annotations

import errno
import os
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac._core.model.ports.stores import Swap
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.exceptions import OperationalError
from support.waiting import SCALE, eventually
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="other systems flush otherwise")]

WAIT_S = 30 * SCALE

JOBS = """
import os, sys
from celeriac import Celeriac, durable

app = Celeriac("jobs")
fdatasync = os.fdatasync

def note(text):
    with open("notes", "a") as notes:
        print(text, file=notes)

def noted_flush(fd):
    fdatasync(fd)
    note("flush")

os.fdatasync = noted_flush

@app.task
def plain():
    pass

@app.task(acks_late=False)
def at_most_once():
    note("run")

@app.task(durable=True)
def steps(count):
    for number in range(count):
        durable.step(f"step-{number}", note, "step")
    durable.wait_for("approval")
"""


class Disk:
    """The flushes of this process, and the files of the database as the last one has left them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.flush_count = 0
        self._copy = folder / "after-the-cut"
        self._fdatasync = os.fdatasync

    def flush(self, fd: int) -> None:
        self._fdatasync(fd)
        self.flush_count += 1

    def flush_and_copy(self, fd: int) -> None:
        """Only for a database that no other process uses: reading its file releases this process's locks."""
        self.flush(fd)
        self._copy.mkdir(exist_ok=True)
        for name in ("celeriac.db", "celeriac.db-wal"):
            shutil.copy(self.folder / name, self._copy)

    def after_power_cut(self) -> Celeriac:
        return app_in(self._copy, broker_durability="process")


def app_in(folder: Path, **settings: object) -> Celeriac:
    return Celeriac("jobs", broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False, **settings)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk = Disk(tmp_path)
    monkeypatch.setattr(os, "fdatasync", disk.flush_and_copy)
    return disk


@pytest.fixture
def app(tmp_path, disk):
    with app_in(tmp_path, state_namespace="shop") as app:
        app.task(name="add")(lambda: None)
        yield app


def waiting(app: Celeriac) -> int:
    return sum(depth.ready for depth in app._celeriac.producer.broker().admin.depth())


def test_each_send_survives_and_costs_one_flush(app, disk):
    app.send_task("add")
    before = disk.flush_count
    for _ in range(3):
        app.send_task("add")

    assert disk.flush_count == before + 3
    with disk.after_power_cut() as restarted:
        assert waiting(restarted) == 4


def test_a_batch_shares_one_flush(app, disk):
    app.send_task("add")
    before = disk.flush_count
    with app.batch():
        for _ in range(50):
            app.send_task("add")

    assert disk.flush_count == before + 1
    with disk.after_power_cut() as restarted:
        assert waiting(restarted) == 51


def test_a_revocation_survives(app, disk):
    task_id = app.send_task("add").id
    app.control.revoke(task_id)
    with disk.after_power_cut() as restarted:
        [delivery] = restarted._celeriac.producer.broker().take(["celery"], 1, 0)
        assert delivery.cancelled


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_change_of_a_schedule_survives(app, disk, is_removed):
    app.schedules.add("nightly", "add", 3600)
    if is_removed:
        app.schedules.remove("nightly")
    with disk.after_power_cut() as restarted:
        restarted.conf.state_namespace = "shop"
        assert [entry.name for entry in restarted.schedules.list()] == ([] if is_removed else ["nightly"])


@pytest.mark.parametrize(
    ("key", "flush_count"),
    [
        ("durable:order-7", 1),
        ("durable-of:shop.pay:order-7", 1),
        ("durable-call:7:0", 1),
        ("beat-shared:shop:entries:3", 1),
        ("amqp:7f3a:cancelled:order-7", 1),
        ("broker:7f3a:cancelled:order-7", 1),
        ("celeriac-blob-7", 1),
        ("page:1f:durable:order-7", 0),
        ("beat:celery:lock", 0),
        ("limit:shop.pay", 0),
        ("workers:names", 0),
    ],
)
def test_only_the_keys_that_nobody_writes_again_are_flushed(tmp_path, disk, key, flush_count):
    with closing(SqliteBackend(f"sqlite:///{tmp_path}/celeriac.db", {})) as backend:
        backend.open()
        kv = backend.kv
        for write in (
            lambda: kv.add_if_absent(key, b"1", None),
            lambda: kv.compare_and_set(key, b"1", b"2", None),
            lambda: kv.confirm(key, b"2"),
            lambda: kv.set(key, b"3", None),
            lambda: kv.set_many([(key, b"4")], 60),
            lambda: kv.delete_many([key]),
            lambda: kv.add_many([(key, b"5")], 60),
            lambda: kv.swap_many([Swap(key, b"5", b"6", 60)]),
        ):
            disk.flush_count = 0
            write()
            assert disk.flush_count == flush_count


def test_the_durability_process_flushes_nothing(tmp_path, disk):
    with app_in(tmp_path, broker_durability="process") as app:
        app.control.revoke(app.send_task("add").id)
        assert app._celeriac.producer.facts().durability == "process"
    assert disk.flush_count == 0


def test_threads_that_send_during_a_flush_share_the_next_one(app, monkeypatch):
    app.send_task("add")
    flushes = []
    may_finish = threading.Event()
    monkeypatch.setattr(os, "fdatasync", lambda fd: flushes.append(fd) or may_finish.wait(WAIT_S))

    def waiting_threads() -> int:
        return sum(frame.f_back.f_code.co_name == "flush" for frame in sys._current_frames().values() if frame.f_back)

    with ThreadPoolExecutor(5) as pool:
        sends = [pool.submit(app.send_task, "add")]
        eventually(lambda: flushes)
        sends += [pool.submit(app.send_task, "add") for _ in range(4)]
        eventually(lambda: waiting_threads() == 4)
        assert not any(send.done() for send in sends)
        may_finish.set()

    assert all(send.result() for send in sends)
    assert len(flushes) == 2


def test_a_send_whose_flush_fails_is_not_confirmed(app, monkeypatch):
    def fail(fd: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fdatasync", fail)
    with pytest.raises(OperationalError, match="cannot be flushed to the disk"):
        app.send_task("add", retry=False)


def test_a_worker_flushes_each_durable_step_and_early_acknowledgement_and_nothing_for_plain_tasks(
    tmp_path, monkeypatch
):
    (tmp_path / "jobs.py").write_text(JOBS)
    disk = Disk(tmp_path)
    monkeypatch.setattr(os, "fdatasync", disk.flush)

    with closing(Site(tmp_path)) as site:
        site.start_worker("-c", "1")
        site.send("plain").get(WAIT_S)
        (tmp_path / "notes").write_text("")

        for result in [site.send("plain") for _ in range(20)]:
            result.get(WAIT_S)
        assert site.lines("notes") == []

        site.send("at_most_once").get(WAIT_S)
        assert site.lines("notes") == ["flush", "run"]

        # There are enough steps for the journal to move some to a page.
        result = site.send("steps", 20)
        eventually(lambda: site.lines("notes").count("step") == 20)
        notes = site.lines("notes")
        assert notes[notes.index("step") :][:39] == ["step", "flush"] * 19 + ["step"]

        before = disk.flush_count
        result.notify("approval")
        assert disk.flush_count > before
        result.get(WAIT_S)
