"""Equal calls share one run through real workers, also when its process or its whole worker is killed."""

from __future__ import annotations

import os
import runpy
import shutil
import signal
import time

import pytest

from celeriac import Celeriac, group
from celeriac._features.equal_calls import replacements
from celeriac.testing import start_worker
from celeriac.testing.clock import SandboxClock
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.one_store]


@pytest.fixture
def shop(broker_url, tmp_path, monkeypatch, request):
    backend = request.getfixturevalue("redis_url") if broker_url.startswith("amqp") else broker_url
    monkeypatch.setenv("CELERY_BROKER_URL", broker_url)
    monkeypatch.setenv("CELERY_RESULT_BACKEND", backend)
    jobs = runpy.run_path(shutil.copy(APPS / "equal_jobs.py", tmp_path), run_name="equal_jobs")
    site = Site(tmp_path, "equal_jobs", client=jobs["app"])
    yield site
    site.close()


def send_chains(shop, name, revisions):
    tasks = shop.app.tasks
    return group([tasks[name].s(name, revision) | tasks["echo"].s() for revision in revisions]).delay()


def started(shop, name):
    return [int(line.split()[0]) for line in shop.lines(name)]


@pytest.mark.never_rerun
def test_racing_calls_share_the_run_of_an_owner_whose_process_is_killed(shop):
    shop.start_worker("-c", "4")
    results = {name: send_chains(shop, name, range(6)) for name in ("unique", "debounced")}
    eventually(lambda: all(map(shop.lines, results)))
    for name in results:
        os.kill(int(shop.lines(name)[0].split()[1]), signal.SIGKILL)
    (shop.folder / "open").touch()
    winners = {"unique": started(shop, "unique")[0], "debounced": 5}
    for name, winner in winners.items():
        assert results[name].get(WAIT_S) == [winner] * 6
        assert started(shop, name) == [winner] * 2


@pytest.mark.proof_variants("sqlite|rabbit")
def test_the_other_calls_choose_another_to_run_when_their_owner_is_terminated(shop):
    shop.start_worker("-c", "3")
    results = {name: send_chains(shop, name, range(3)) for name in ("unique", "debounced")}
    eventually(lambda: all(map(shop.lines, results)))
    owners = [chains.results.pop(started(shop, name)[0]).parent for name, chains in results.items()]
    shop.app.control.revoke([owner.id for owner in owners], terminate=True)
    eventually(lambda: all(owner.state == "REVOKED" for owner in owners))
    (shop.folder / "open").touch()
    for name, chains in results.items():
        values = [result.get(WAIT_S) for result in chains.results]
        _, successor = started(shop, name)
        assert values == [successor] * 2
    assert started(shop, "debounced") == [2, 1]


@pytest.mark.parametrize(
    ("name", "slots", "is_killed"),
    [("one_at_a_time", "2", False), ("one_at_a_time", "2", True), ("last", "1", False)],
    ids=["limit", "killed", "busy worker"],
)
def test_debounced_calls_do_not_pile_up_behind_a_slow_run(shop, name, slots, is_killed):
    task = shop.app.tasks[name]
    shop.start_worker("-c", slots)
    task.delay(name, 0)
    eventually(lambda: shop.lines(name))
    results = []
    for revision in range(1, 7):
        results.append(task.delay(name, revision))
        time.sleep(0.2)  # so that each call is a burst of its own

    if is_killed:
        os.kill(int(shop.lines(name)[0].split()[1]), signal.SIGKILL)
    (shop.folder / "open").touch()
    eventually(lambda: all(result.ready() for result in results))
    _, *later_runs = started(shop, name)
    assert len(later_runs) <= 2
    assert later_runs[-1] == 6


def test_a_unique_task_can_be_called_again_as_soon_as_its_result_is_seen(shop):
    task = shop.app.tasks["finished"]
    shop.start_worker("-c", "1")
    terminated = task.delay("finished", 0)
    eventually(lambda: started(shop, "finished"))
    assert task.delay("finished", -1).id == terminated.id
    terminated.revoke(terminate=True)
    eventually(terminated.ready)
    owner = task.delay("finished", 1)
    eventually(lambda: started(shop, "finished") == [0, 1])
    queued = send_chains(shop, "finished", [-1, -1])
    (shop.folder / "open").touch()
    assert owner.get(WAIT_S) == 1
    for revision in range(2, 20, 2):
        assert task.delay("finished", revision).get(WAIT_S) == revision
        assert send_chains(shop, "finished", [revision + 1]).get(WAIT_S) == [revision + 1]
    assert queued.get(WAIT_S) == [1, 1]


def test_a_burst_runs_once_although_a_backlog_lies_between_its_calls(shop):
    tasks = shop.app.tasks
    (shop.folder / "open").touch()
    shop.app._celeriac.times = SandboxClock()  # it stands still, so the calls form a burst however slow this process is
    first = tasks["last"].delay("last", 1)
    for _ in range(6):
        tasks["sleep"].delay(0.15)
    last = tasks["last"].delay("last", 2)
    worker = shop.start_worker("-c", "1", "-l", "info")
    eventually(lambda: first.ready() and last.ready())
    assert (first.state, started(shop, "last")) == ("REVOKED", [2])
    eventually(lambda: f"[{first.id}] revoked: superseded by a later call" in worker.output())
    limited = tasks["debounced"].delay("debounced", 3)
    eventually(lambda: f"[{limited.id}] succeeded" in worker.output())
    assert worker.output().count(f"[{limited.id}] received") == 1


def test_revoking_a_ready_call_frees_its_key_without_a_worker(shop):
    unique = shop.app.tasks["unique"]
    revoked = unique.delay("unique", 1)
    revoked.revoke()
    assert unique.delay("unique", 2).id != revoked.id


@pytest.mark.never_rerun
@pytest.mark.proof
def test_one_call_takes_over_from_a_lost_owner_but_not_from_a_slow_one(shop, monkeypatch):
    lease_s = 1.5 * SCALE
    monkeypatch.setenv("EQUAL_LEASE_S", str(lease_s))
    doomed = shop.start_worker("-c", "1", "-n", "doomed", "-Q", "doomed")
    shop.app.tasks["once"].apply_async(["once", 0], queue="doomed")
    eventually(lambda: started(shop, "once"))
    shop.start_worker("-c", "2", "-n", "survivor")
    waiting = send_chains(shop, "once", [1, 1, 1])
    time.sleep(2 * lease_s)
    assert started(shop, "once") == [0]
    doomed.kill_all()  # its message was acknowledged, so it never comes back
    (shop.folder / "open").touch()
    assert waiting.get(WAIT_S) == [1, 1, 1]
    assert started(shop, "once") == [0, 1]


def test_without_the_state_store_a_unique_call_waits_and_a_debounced_one_runs():
    with Celeriac(broker="memory://equal-outage", state_backend="redis://127.0.0.1:1", set_as_current=False) as app:
        unique = app.task(name="unique", unique_for=60, shared=False)(lambda: 1)
        debounced = app.task(name="debounced", debounce=60, shared=False)(lambda: 2)
        with start_worker(app, perform_ping_check=False):
            waiting = unique.apply_async(task_id="first")
            assert debounced.apply_async(task_id="second").get(WAIT_S) == 2
            assert waiting.state == "PENDING"


def fan_outs(shop, **options_of_last):
    """Return a function that asks for a run of a periodic and of a unique fan-out, and returns how often each has run."""
    app = shop.app
    app.schedules.add("entry", "periodic_fan_out", 3600, args=["periodic"], kwargs=options_of_last, overlap="skip")

    def ask():
        app.schedules.trigger("entry")
        app.tasks["unique_fan_out"].delay("unique", **options_of_last)
        app.tasks["echo"].delay(0).get(WAIT_S)
        return [len(shop.lines(f"{name}-runs")) for name in ("periodic", "unique")]

    return ask


@pytest.mark.parametrize("ending", ["success", "expiry", "revocation"])
@pytest.mark.proof_variants("expiry")
def test_a_fan_out_without_results_admits_the_next_run_when_its_members_have_ended(shop, ending):
    ask = fan_outs(shop, **({"expires": -1} if ending == "expiry" else {}))
    shop.start_worker("-c", "3")
    ask()
    eventually(lambda: shop.lines("periodic") and shop.lines("unique"))
    if ending == "revocation":
        shop.app.control.revoke([*shop.lines("periodic-runs"), *shop.lines("unique-runs")])
    assert [ask() for _ in range(3)] == [[1, 1]] * 3

    (shop.folder / "open").touch()
    eventually(lambda: min(ask()) > 1)


def test_a_fan_out_counts_while_it_waits_in_a_queue_and_not_after_a_purge(shop, monkeypatch):
    monkeypatch.setenv("EQUAL_ACTIVE_S", str(SCALE))
    monkeypatch.setattr(replacements, "ACTIVE_S", SCALE)
    ask = fan_outs(shop, queue="unserved")
    (shop.folder / "open").touch()
    shop.start_worker("-c", "1", "-Q", "celery")
    ask()
    admin = shop.app._celeriac.producer.broker().admin
    eventually(lambda: sum(depth.ready for depth in admin.depth(["unserved"])) == 2)
    time.sleep(1.5 * SCALE)  # until only the broker can tell
    assert [ask() for _ in range(3)] == [[1, 1]] * 3

    shop.app.operations.queues.purge("unserved")
    eventually(lambda: min(ask()) > 1)


def test_a_debounced_call_runs_when_the_workflow_of_a_later_one_is_cancelled(shop):
    index = shop.app.tasks["index"]
    (shop.folder / "open").touch()
    saved = index.apply_async(["index", 1], queue="later")
    export = (index.si("index", 2) | shop.app.tasks["echo"].s()).delay()
    shop.start_worker("-c", "1", "-Q", "celery")
    eventually(lambda: export.parent.state == "RETRY")

    shop.app.control.add_consumer("later")
    export.revoke()
    saved.get(WAIT_S)
    assert started(shop, "index") == [2, 1]
