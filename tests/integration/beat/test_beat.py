"""Real schedulers and workers."""

from __future__ import annotations

import itertools
import os
import random
import signal
import time
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from celeriac.beat.store import ScheduleStore, run_key
from celeriac.beat.ticks import overlap_key
from celeriac.exceptions import TaskRevokedError
from celeriac.worker.child.ticks import OVERLAP_LEASE_S
from support.deploy import url_of
from support.processes import Process
from support.reruns import never_rerun
from support.waiting import SCALE, eventually
from support.workers import Site, is_alive

pytestmark = pytest.mark.slow


def start_beat(site: Site, *options: str, **environment: str) -> Process:
    return site.start_command("beat", "-l", "info", *options, **environment)


@pytest.fixture
def site(tmp_path: Path) -> Iterator:
    made: list[Site] = []

    def make(*urls: str) -> Site:
        made.append(Site(tmp_path, Path(__file__).with_name("beat_jobs.py"), *urls))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(name, marks=pytest.mark.proof) for name in ("solo", "gevent"))]
)
def test_a_worker_with_beat_runs_periodic_tasks_and_restarts_its_scheduler(site, pool):
    here = site()
    worker = here.start_worker("-B", "-c", "1", "-P", pool, environment={"EVERY_S": "0.1"})
    eventually(lambda: here.lines("ticks"))
    (first, pid), second = (line.split() for line in here.lines("signals"))
    assert (first, second) == ("beat_init", ["beat_embedded_init", pid])
    os.kill(int(pid), signal.SIGKILL)
    eventually(lambda: len(here.lines("signals")) == 4)
    worker.process.send_signal(signal.SIGHUP)
    eventually(lambda: len(here.lines("signals")) == 6 and worker.output().count("ready for tasks") == 2)
    assert not is_alive(int(here.lines("signals")[2].split()[1]))
    assert worker.stop() == 0
    assert not is_alive(int(here.lines("signals")[-1].split()[1]))


@pytest.mark.proof_variants("sqlite")
@pytest.mark.never_rerun
@pytest.mark.parametrize("broker", ["sqlite", "redis", pytest.param("rabbit", marks=pytest.mark.proof)])
def test_a_run_that_is_sent_again_after_a_scheduler_was_killed_runs_once(site, broker, request):
    urls = {"sqlite": [], "redis": ["redis_url"], "rabbit": ["rabbit_url", "redis_url"]}[broker]
    here = site(*map(request.getfixturevalue, urls))
    with pytest.warns(match="not registered"):
        here.app.schedules.add("once", "tick", here.app.now(), args=["once"])
    # Only the scheduler that dies has a short lease, so nothing depends on how fast the others are.
    assert start_beat(here, DIES_AFTER_SENDING="1", LEASE_S="0.2").wait(30 * SCALE) == -signal.SIGKILL
    beat = start_beat(here, "--pidfile", "beat.pid", "--enable-remote-control", "-n", "beat@here")
    eventually(lambda: here.app.schedules.get("once").total_run_count)
    eventually(lambda: here.app.control.ping(["beat@here"], timeout=0.5) == [{"beat@here": {"ok": "pong"}}])
    starts = len(here.lines("signals"))
    beat.send_signal(signal.SIGHUP)
    eventually(lambda: len(here.lines("signals")) > starts)
    assert here.lines("beat.pid") == [str(beat.pid)]
    worker = here.start_worker("-c", "2")
    eventually(lambda: "has sent this run twice" in worker.output() and "succeeded" in worker.output())
    assert [line.split()[0] for line in here.lines("once")] == here.lines("sent")
    assert here.app.AsyncResult(here.lines("sent")[0]).get(timeout=30 * SCALE) is None
    beat.terminate()
    assert beat.wait(30 * SCALE) == 0
    assert not (here.folder / "beat.pid").exists()


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("broker", "task"),
    [("sqlite", "unique_tick"), ("redis", "tick"), pytest.param("rabbit", "tick", marks=pytest.mark.proof)],
)
def test_an_entry_with_a_fixed_id_runs_once_for_each_due_time(site, broker, task, request):
    urls = {"sqlite": [], "redis": ["redis_url"], "rabbit": ["rabbit_url", "redis_url"]}[broker]
    here = site(*map(request.getfixturevalue, urls))
    here.environment["WITH_UNIQUE"] = "1"
    with pytest.warns(match="not registered"):
        here.app.schedules.add("fixed", task, 0.2, args=["fixed"], options={"task_id": "nightly"}, missed="all")
    worker = here.start_worker("-c", "1")
    assert start_beat(here, DIES_AFTER_SENDING="1", LEASE_S="0.2").wait(30 * SCALE) == -signal.SIGKILL
    beat = start_beat(here)
    eventually(lambda: "has sent this run twice" in worker.output() and len(here.lines("fixed")) >= 3)
    beat.terminate()
    assert beat.wait(30 * SCALE) == 0
    here.app.send_task("tick", ["last"]).get(timeout=30 * SCALE)
    entry = here.app.schedules.get("fixed")
    assert [line.split()[0] for line in here.lines("fixed")] == ["nightly"] * entry.total_run_count
    assert entry.last_task_id == "nightly"


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("command", "environment", "reason"),
    [
        (["beat", "-S", "beat_jobs:Failing"], {}, "no such table"),
        (["beat"], {"CELERY_BROKER_URL": "redis://127.0.0.1/x"}, "is not a database number"),
        (["worker"], {"EXITS_WITH": "the licence has expired"}, "the licence has expired"),
    ],
)
@pytest.mark.clean_store("the URL is invalid")
def test_the_error_that_ends_a_program_is_logged_once_and_printed_at_any_level(site, command, environment, reason):
    here = site()
    program = here.start_command(*command, "-l", "error", "-f", "program.log", **environment)
    assert program.wait(30 * SCALE) != 0
    (record,) = (line for line in here.lines("program.log") if "CRITICAL" in line)
    assert reason in record
    assert reason in "\n".join(here.lines(f"{command[0]}.log"))


@pytest.mark.filterwarnings("ignore:.*not registered")
def test_runs_of_an_entry_do_not_overlap_if_its_policy_is_skip(site):
    here = site()
    schedules = here.app.schedules
    here.start_worker("-c", "2")
    for task in ("hold", "hold_async"):
        schedules.add(task, task, 0.1, args=[task], overlap="skip", enabled=False)
        running = schedules.trigger(task)
        eventually(lambda: here.lines(task))  # noqa: B023
        with pytest.raises(TaskRevokedError, match="previous run has not finished"):
            schedules.trigger(task).get(timeout=30 * SCALE)
        if task == "hold":
            start_beat(here)
            schedules.resume(task)
            eventually(lambda: f"its run {running.id} has not finished" in "".join(here.lines("beat.log")))  # noqa: B023
            assert schedules.get(task).total_run_count == 0
            here.processes[-1].terminate()
            here.processes[-1].wait(30 * SCALE)
        (here.folder / f"{task}.go").touch()
        running.get(timeout=30 * SCALE)
        following = schedules.trigger(task)
        following.get(timeout=30 * SCALE)
        with never_rerun():
            assert list(dict.fromkeys(here.lines(task))) == [running.id, following.id]


@pytest.mark.one_store
@pytest.mark.filterwarnings("ignore:.*not registered")
@pytest.mark.parametrize(
    "stores",
    ["sqlite", "redis", *(pytest.param(name, marks=pytest.mark.proof) for name in ("postgres", "rabbit redis"))],
)
def test_a_run_keeps_its_due_time_and_its_turn_through_retries(site, stores, request, tmp_path):
    here = site(*(url_of(request, store, tmp_path) for store in stores.split()))
    schedules = here.app.schedules
    due_at = (here.app.now() - timedelta(days=2)).replace(microsecond=0)
    schedules.add("missed", "bill", due_at, args=["missed", 0], overlap="skip")
    schedules.add("slow", "bill", 3600, args=["slow", 3600], overlap="skip")
    worker = here.start_worker("-B", "-c", "1")

    task_id = eventually(lambda: schedules.get("missed").last_task_id)
    for _ in range(2):
        eventually(lambda: here.app.operations.failures.retry(task_id).count)
    eventually(lambda: here.app.operations.failures.delete(task_id).count)
    assert [*map(datetime.fromisoformat, here.lines("missed"))] == [due_at] * 6

    schedules.trigger("slow")
    eventually(lambda: here.lines("slow"))
    schedules.trigger("slow")  # the only child takes it when the first attempt has ended
    eventually(lambda: "its previous run has not finished" in worker.output())
    assert len(here.lines("slow")) == 1


@pytest.mark.never_rerun
@pytest.mark.filterwarnings("ignore:.*not registered")
@pytest.mark.parametrize("ending", ["child killed", "grace period ended", "cold shutdown"])
def test_a_killed_run_frees_its_overlap_key_although_its_message_is_never_run_again(site, ending):
    here = site()
    schedules, store = here.app.schedules, here.app._celeriac.state_store.open("test")
    worker = here.start_worker("-c", "1", "--grace", "0")
    entry = schedules.add("hold", "hold", 60, args=["hold"], overlap="skip", enabled=False)
    key = overlap_key(ScheduleStore(here.app), entry.entry, run_key(entry.entry))
    schedules.trigger("hold")
    eventually(lambda: here.lines("hold"))
    here.app._celeriac.producer.broker().admin.pause("celery", True)
    # Without an expiry, so that only the worker can end it.
    store.set(key, *store.get_many([key]), None)
    if ending == "child killed":
        os.kill(int(here.lines("pids")[0]), signal.SIGKILL)
    else:
        worker.process.send_signal(signal.SIGQUIT if ending == "cold shutdown" else signal.SIGTERM)
        worker.process.wait(30 * SCALE)
    eventually(lambda: store.get_many([key]) == [None])


@pytest.mark.proof
@pytest.mark.filterwarnings("ignore:.*not registered")
def test_a_dropped_copy_of_a_run_does_not_free_the_overlap_key_of_that_run(site):
    here = site()
    schedules = here.app.schedules
    schedules.add("hold", "hold", here.app.now(), args=["hold"], overlap="skip")
    assert start_beat(here, DIES_AFTER_SENDING="1", LEASE_S="0.2").wait(30 * SCALE) == -signal.SIGKILL
    start_beat(here)
    eventually(lambda: schedules.get("hold").total_run_count)
    first = here.start_worker("-c", "1", "-P", "prefork")
    eventually(lambda: here.lines("hold"))
    second = here.start_worker("-c", "1", "-n", "second")
    eventually(lambda: "has sent this run twice" in second.output())
    time.sleep(1)  # for the node to notice that the copy has left its child
    with pytest.raises(TaskRevokedError, match="previous run has not finished"):
        schedules.trigger("hold").get(timeout=10 * SCALE)
    first.kill_all()


@pytest.mark.proof
@pytest.mark.filterwarnings("ignore:.*not registered")
def test_the_overlap_key_of_a_run_whose_process_is_blocked_is_renewed(site):
    here = site()
    store = here.app._celeriac.state_store.open("test")
    worker = here.start_worker("-c", "1")
    entry = here.app.schedules.add("hold", "hold", 60, args=["hold"], overlap="skip", enabled=False)
    here.app.schedules.trigger("hold")
    eventually(lambda: here.lines("hold"))
    os.kill(int(here.lines("pids")[0]), signal.SIGSTOP)
    time.sleep(OVERLAP_LEASE_S + 1)
    assert store.get_many([overlap_key(ScheduleStore(here.app), entry.entry, run_key(entry.entry))]) != [None]
    worker.kill_all()


def test_on_rabbitmq_alone_the_state_is_a_local_file_and_the_start_says_so(site, rabbit_url):
    here = site(rabbit_url, "rpc://")
    worker = here.start_worker("-B", "-c", "1", "-s", "state", environment={"EVERY_S": "0.1"})
    eventually(lambda: len(here.lines("ticks")) > 1)
    assert "Run only one scheduler" in worker.output()
    assert (here.folder / "state.sqlite3").exists()


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("broker", ["sqlite", "redis"])
def test_three_schedulers_of_which_one_is_killed_every_two_seconds_neither_skip_nor_repeat_a_run(site, broker, request):
    here = site(*([request.getfixturevalue("redis_url")] if broker == "redis" else []))
    here.start_worker("-c", "2")
    lease_s, settings = 3, {"EVERY_S": "0.05", "LEASE_S": "3"}
    beats = [start_beat(here, **settings) for _ in range(3)]
    eventually(lambda: len(here.lines("signals")) == 3 and here.lines("ticks"))
    kills_at: list[float] = []
    for number in range(12):
        time.sleep(2)
        # Every third one dies at the worst moment: it has sent a run and holds the lock.
        victim = random.choice([index for index, beat in enumerate(beats) if beat.poll() is not None] or range(3))
        beats[victim].kill()
        kills_at.append(time.time())
        beats[victim] = start_beat(here, **settings, **({} if number % 3 else {"DIES_AFTER_SENDING": "1"}))
    end = time.time()

    def runs() -> list[tuple[float, float]]:
        return sorted((int(line[:8] + line[9:13], 16) / 1000, float(line.split()[1])) for line in here.lines("ticks"))

    eventually(lambda: runs()[-1][0] > end + 1)
    found = [run for run in runs() if run[0] <= end]
    assert here.lines("sent")
    assert {round(later[0] - earlier[0], 2) for earlier, later in itertools.pairwise(found)} == {0.05}
    for due_at, ran_at in found:
        # A scheduler that is killed while it takes over the lock makes the runs wait for its lease too.
        has_lost_successor = any(abs(killed_at - (ran_at - lease_s)) < 0.25 * SCALE for killed_at in kills_at)
        leases = 2 if has_lost_successor else 1
        assert ran_at - due_at < leases * lease_s + 1 * SCALE, (due_at, ran_at, kills_at)
