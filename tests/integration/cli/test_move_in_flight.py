"""An app with work of every kind in flight moves twice, with a kill during each move and a new release between them."""

from __future__ import annotations

import signal
from contextlib import closing
from datetime import datetime, timedelta, timezone

import pytest

from celeriac._core.monitoring.worker_registry import WorkerRegistry
from celeriac.operations import WorkflowFilter
from support.paths import APPS
from support.processes import run_python
from support.reruns import never_rerun
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

KILLED_MOVE = """
import os, signal, sys
from celeriac.cli import main

def kill_after_a_batch_of_tasks(frame, event, _):
    if event == "return" and frame.f_code.co_name == "load_messages" and len(frame.f_locals["messages"]) > 100:
        os.kill(os.getpid(), signal.SIGKILL)

sys.setprofile(kill_after_a_batch_of_tasks)
main(["-A", "moving_shop", "migrate", *sys.argv[1:]])
"""
BACKLOG = [f"backlog {number}" for number in range(250)]
BOOKINGS = [f"booking {number}" for number in range(3)]


def refusal_of_worker(site):
    worker = site.start_worker("-c", "1", is_awaited=False)
    assert worker.process.wait(60) == 78
    return worker.output()


def move_with_a_kill(old, new):
    killed = run_python(["-c", KILLED_MOVE, old.url, new.url], cwd=old.folder)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    assert "is not complete" in refusal_of_worker(new)
    done = old.cli("migrate", old.url, new.url)
    assert done.returncode == 0, done.stderr


def start_work(site):
    """Leave work of every kind in the store, and a task in the hands of a worker. Return the id of the unique call."""
    operations = site.app.operations
    operations.queues.pause("held")
    assert site.cli("queues", "pause", "celery", "--key", "tenant=acme").returncode == 0
    assert site.cli("limits", "set", "provider", "--rate", "77/m").returncode == 0
    site.app.task(name="moving_shop.note", shared=False)(lambda name: name)
    site.app.schedules.add("yearly", site.app.signature("moving_shop.note", ["scheduled"]), "0 0 1 1 *")
    with site.app.batch():
        for name in BACKLOG:
            site.send("note", name, queue="held")
    site.send("note", "delayed", task_id="delayed", eta=datetime.now(timezone.utc) + timedelta(days=1))
    site.send("note", "revoked", queue="held").revoke()
    site.send("added", task_id="added")
    site.start_worker("-c", "1", "-Q", "celery,held", "-n", "first@host")
    unique_id = site.send("send_repeatable", task_id="sent").get(60)
    site.send("send_the_rest").get(60)
    eventually(
        lambda: (
            operations.workflows.list(WorkflowFilter(awaits="approval")).workflows
            and operations.failures.find("repaired")
        )
    )
    site.app.AsyncResult("order").notify("address", "home")
    site.send("note", "finished").get(60)
    site.send("interrupted", task_id="interrupted")
    eventually((site.folder / "running").exists)
    return unique_id


@pytest.mark.never_rerun
def test_every_effect_happens_once_from_sqlite_through_postgresql_to_redis(tmp_path, postgres_url, redis_url):
    module = APPS / "moving_shop.py"
    with (
        closing(Site(tmp_path, module)) as first,
        closing(Site(tmp_path, module, postgres_url, environment={"RELEASE": "new"})) as second,
        closing(Site(tmp_path, module, redis_url, environment={"RELEASE": "new"})) as third,
    ):
        unique_id = start_work(first)
        assert "in use by first@host" in first.cli("migrate", first.url, "sqlite:///unused.db").stderr
        first.kill_workers()
        WorkerRegistry(first.app._celeriac.state_store.open("test")).remove(["first@host"])  # instead of waiting
        move_with_a_kill(first, second)
        assert "was moved to postgresql" in refusal_of_worker(first)

        second.start_worker("-c", "1", "-Q", "celery,held", "-n", "second@host")
        second.app.AsyncResult("order").notify("approval", "ann")
        eventually(lambda: second.app.operations.workflows.list(WorkflowFilter(awaits="pickup")).workflows)
        eventually(lambda: {"added", "interrupted"} <= set(second.lines("effects")))
        assert second.worker.stop() == 0
        move_with_a_kill(second, third)

        third.start_worker("-c", "1", "-Q", "celery,held")
        assert third.app.AsyncResult("sent").result == third.send("send_repeatable").get(60) == unique_id
        expected = ["charge", "left", "intact", "finished", "added", "interrupted", "invoice"]
        assert sorted(third.lines("effects")) == sorted(expected)
        assert "77/m" in third.cli("limits", "show", "provider").stdout
        third.app.AsyncResult("order").notify("pickup", "now")
        third.app.schedules.trigger("yearly")
        third.app.operations.failures.retry(["repaired"])
        third.app.operations.queues.resume("held")
        assert third.cli("queues", "resume", "celery", "--key", "tenant=acme").returncode == 0
        assert third.cli("queues", "run-now", "celery", "delayed").returncode == 0
        expected += [*BACKLOG, *BOOKINGS, "ship ann home", "scheduled", "delayed", "unique", "limited", "export acme"]
        expected += ["right", "left+right", "repaired", "intact+repaired"]
        eventually(lambda: set(third.lines("effects")) >= set(expected), 30)
        third.send("note", "last", queue="held").get(60)
        assert third.worker.stop() == 0
        effects = third.lines("effects")
        with never_rerun():
            assert sorted(effects) == sorted([*expected, "last"])
            assert [name for name in effects if name in BOOKINGS] == BOOKINGS
