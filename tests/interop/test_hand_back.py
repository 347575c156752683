"""`queues hand-back`, and what real Celery workers do with its result."""

from __future__ import annotations

import json
import os
import runpy
import signal
import time
from contextlib import closing
from operator import attrgetter

import pytest
import redis

from celeriac import Celeriac
from celeriac._core.monitoring.worker_registry import WorkerRegistry
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.cli import main
from support.paths import APPS, celery_python
from support.processes import run_python
from support.waiting import SCALE, eventually
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.clean_store("the command judges every task on the broker")]

MODULE = APPS / "returned_jobs.py"
DELAY_S = 4 * SCALE
EXIT_REFUSED = 75
KILLED_AFTER_ONE_STEP = """
import signal
from returned_jobs import app

app.operations.queues.handing_back().run(lambda count: count and signal.raise_signal(signal.SIGKILL))
"""


@pytest.fixture
def site(tmp_path, redis_url):
    app = runpy.run_path(str(MODULE), run_name=MODULE.stem)["app"]
    app.conf.update(broker_url=redis_url, result_backend=redis_url)
    environment = {"LEASE_S": "2", "DELAY_S": str(DELAY_S)}
    with closing(Site(tmp_path, MODULE, redis_url, client=app, environment=environment)) as site:
        yield site


@pytest.fixture
def server(redis_url):
    with redis.Redis.from_url(redis_url) as client:
        yield client


def task(site, name):
    return site.app.tasks[f"{MODULE.stem}.{name}"]


def send(site, name, label, **options):
    return task(site, name).apply_async((label,), task_id=label, **options)


def hand_back(site, *options, code=0):
    done = site.cli("queues", "hand-back", "--json", *options)
    assert done.returncode == code, done.stderr
    return json.loads(done.stdout)


def listed_ids(server, key="celery"):
    """Return the ids that Celery's workers would get from a list, in that order."""
    ids = [json.loads(envelope)["headers"]["id"] for envelope in reversed(server.lrange(key, 0, -1))]
    return [task_id for task_id in ids if task_id != "celeriac-placeholder"]


@pytest.mark.never_rerun
def test_celery_runs_each_kind_of_task_once_and_no_revoked_or_superseded_one(site, server):
    ours = site.start_worker("-P", "threads", "-c", "3", "-n", "ours@h")
    send(site, "limited", "limited-0").get(timeout=10 * SCALE)
    stale = task(site, "saved").delay("stale", key=1)
    send(site, "limited", "limited-1")
    send(site, "limited", "revoked-limited")
    send(site, "blocked", "claimed")
    send(site, "blocked", "revoked-claimed")
    eventually(lambda: len(list(site.folder.glob("*.started"))) == 2)
    refusal = site.cli("queues", "hand-back", "--yes", "--force")
    assert (refusal.returncode, "ours@h" in refusal.stderr) == (EXIT_REFUSED, True)
    due_at = time.time() + DELAY_S
    delayed = send(site, "note", "delayed", countdown=DELAY_S)
    send(site, "note", "revoked-delayed", countdown=DELAY_S)
    note = task(site, "note")
    last_step = (note.si("step").set(countdown=DELAY_S) | note.si("revoked-step")).delay()
    retry = send(site, "retried", "retry")
    eventually(lambda: retry.state == stale.state == "RETRY")
    ours.kill_all()

    revoked = ["revoked-limited", "revoked-claimed", "revoked-delayed", last_step.id]
    site.app.control.revoke(revoked)
    task(site, "saved").delay("latest", key=1)
    send(site, "fair", "fair", priority=9)
    site.release("blocked")
    program = ("-m", "celery", "-A", MODULE.stem)
    theirs = site.start_worker("-P", "solo", "--without-mingle", program=program, python=celery_python())
    eventually(lambda: site.app.control.ping(limit=1))
    with closing(site.app._celeriac.make_state_store("this test")) as store:
        store.open()
        WorkerRegistry(store.kv).remove(["ours@h"])  # in place of waiting until it counts as lost
    eventually(lambda: not server.zcount("celeriac:1:leases", time.time(), "+inf"))

    preview = hand_back(site, "--dry-run")
    assert (preview["obsolete"], preview["kept"]) == (4, [])
    assert hand_back(site, "--yes")["count"] == preview["count"] >= 5
    assert delayed.get(timeout=20 * SCALE) >= due_at
    expected = ["claimed", "delayed", "fair", "latest", "limited-0", "limited-1", "retry", "step"]
    eventually(lambda: len(site.lines("notes")) >= len(expected) and "Discarding revoked" in theirs.output())
    assert sorted(site.lines("notes")) == expected
    assert {site.app.AsyncResult(task_id).state for task_id in [*revoked, stale.id]} == {"REVOKED"}
    assert hand_back(site) == {"dry_run": False, "count": 0, "obsolete": 0, "kept": []}
    assert not server.exists("celery", "unacked", "celeriac:1:due:celery", "celeriac:1:lanes:celery")


def test_what_celery_cannot_honour_stays_and_is_listed_until_it_is_forced(site, server):
    queues = site.app.operations.queues
    ours = site.start_worker("-P", "solo", "-Q", "celery,other")
    site.send("gone", task_id="unknown-parked")
    site.send("gone", task_id="unknown-delayed", countdown=600)
    site.send("note", 1, 2, task_id="parked-unfit")
    site.send("booked", 1, task_id="atomic", countdown=600)
    send(site, "sleeper", "durable")
    send(site, "awaited", "coroutine", countdown=600)
    send(site, "secret", "encrypted", countdown=600)
    send(site, "limited", "paused-task", countdown=600)
    send(site, "note", "paused-queue", countdown=600, queue="other")
    send(site, "note", "plain", countdown=7200)
    finished = send(site, "waiter", "spent-timer")
    eventually(lambda: attrgetter("delayed", "timers", "parked")(queues.get("celery")) == (6, 2, 2))
    finished.notify("approval")
    finished.get(timeout=10 * SCALE)
    assert ours.stop() == 0
    send(site, "ordered", "ordered")
    send(site, "fair", "paused-lane")
    queues.pause("celery", key="name=paused-lane")
    queues.pause("other")
    queues.pause_task(task(site, "limited").name)
    site.environment["WITH_ATOMIC"] = "1"

    unconfirmed = site.cli("queues", "hand-back")
    assert (unconfirmed.returncode, listed_ids(server)) == (2, [])
    assert "1 task: due after more than visibility_timeout" in unconfirmed.stderr
    report = hand_back(site, "--yes", code=1)
    kept = ["unknown-parked", "unknown-delayed", "parked-unfit", "atomic", "durable", "encrypted", "ordered"]
    kept += ["coroutine", "paused-task", "paused-lane", "paused-queue"]
    assert {call["id"]: call["reason"] for call in report["kept"]} == {name: name.split("-")[0] for name in kept}
    assert (report["count"], listed_ids(server), listed_ids(server, "other")) == (1, ["plain"], [])
    assert hand_back(site, "--yes", "--force", "-Q", "other")["count"] == 1
    assert hand_back(site, "--yes", "--force")["count"] == len(kept) - 1
    assert sorted(listed_ids(server) + listed_ids(server, "other")) == sorted(["plain", *kept])
    assert site.app.AsyncResult(finished.id).state == "SUCCESS"


def test_tasks_in_the_list_keep_their_places_unless_they_are_revoked_or_superseded(site, server):
    site.app.conf.update(task_blob_bytes_min=1000, task_blob_store=str(site.folder / "blobs"))
    send(site, "note", "first")
    send(site, "note", "revoked").revoke()
    task(site, "last").delay("equal")
    latest = task(site, "last").delay("equal")
    task(site, "note").apply_async(("x" * 2000,), task_id="large")
    done = site.cli("queues", "hand-back", "--yes")
    assert listed_ids(server) == ["first", latest.id, "large"]
    assert done.returncode == 1
    assert "1 call of returned_jobs.note in celery, offloaded" in done.stderr
    assert "Celery's workers can see 1 already" in done.stderr


def test_the_inbox_of_a_dead_worker_is_judged_before_anything_enters_the_list(site, server):
    keys = RedisKeys()
    server.hset(keys.owner("dead"), "inbox:0:celery", 1)
    server.zadd(keys.leases, {"dead": time.time() + 600})
    send(site, "note", "plain")
    send(site, "secret", "encrypted")
    server.rename("celery", keys.inbox("dead", 0, "celery"))
    assert site.cli("queues", "hand-back", "--yes").returncode == EXIT_REFUSED
    server.zadd(keys.leases, {"dead": time.time() - 1})
    assert [call["id"] for call in hand_back(site, "--yes", code=1)["kept"]] == ["encrypted"]
    assert listed_ids(server) == ["plain"]


def test_calls_that_wait_to_share_a_run_stay_and_superseded_ones_are_deleted(site, server):
    ours = site.start_worker("-P", "solo")
    send(site, "once", "owner")
    send(site, "once", "duplicate")
    send(site, "last", "debounced", link=task(site, "note").si("callback"))
    superseded = task(site, "last").delay("equal")
    latest = task(site, "last").delay("equal")
    send(site, "note", "behind them").get(timeout=10 * SCALE)
    assert ours.stop() == 0
    kept = hand_back(site, "--yes", code=1)["kept"]
    assert {call["id"]: call["reason"] for call in kept} == {"duplicate": "shared", "debounced": "shared"}
    assert sorted(listed_ids(server)) == sorted(["owner", latest.id])
    assert superseded.state == "REVOKED"


@pytest.mark.never_rerun
def test_a_killed_run_is_completed_by_the_next(site, server):
    with site.app.batch():
        ids = [task(site, "fair").delay("one").id for _ in range(1200)]
    site.app.control.revoke(ids[::100])
    del ids[::100]
    killed = run_python(["-c", KILLED_AFTER_ONE_STEP], cwd=site.folder, env=os.environ | site.environment)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    assert 0 < hand_back(site, "--yes")["count"] < len(ids)
    assert listed_ids(server) == ids


@pytest.mark.parametrize(
    ("broker", "advice"),
    [("sqlite", "celeriac migrate"), ("rabbitmq", "Start Celery's workers first")],
    ids=["sqlite", "rabbitmq"],
)
def test_other_brokers_get_advice(broker, advice, capsys, request, tmp_path):
    broker_url = f"sqlite:///{tmp_path}/store.db" if broker == "sqlite" else request.getfixturevalue("rabbit_url")
    with Celeriac("other", broker=broker_url, set_as_current=False) as app:
        assert main(["queues", "hand-back", "--yes"], app=app) == 69
    assert advice in " ".join(capsys.readouterr().err.split())
