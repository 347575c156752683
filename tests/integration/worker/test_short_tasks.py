"""Short tasks share a report to the node. Whatever happens to the next task, the finished ones are committed once."""

from __future__ import annotations

import fcntl
import signal
import sqlite3
from collections import Counter
from contextlib import closing

import pytest

from support.paths import APPS
from support.reruns import never_rerun
from support.untidy.world import LEFTOVER_QUEUE
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

BEFORE = 30
TOTAL = 40


def unsettled(site):
    with closing(sqlite3.connect(site.folder / "celeriac.db", timeout=WAIT_S)) as database:
        leftovers = "select key from due join queue on queue.id = due.queue where name = ?"
        query = f"select count(*) from message where key not in (select key from dead union {leftovers})"
        return database.execute(query, [LEFTOVER_QUEUE]).fetchone()[0]


def send_steps(site, *, stores_results, event="", limit_s=None):
    """Send all steps at once, with the event in the one that follows `BEFORE` others."""
    results = []
    with site.app.batch():
        for number in range(TOTAL):
            options = {"task_id": f"step-{number}", "ignore_result": not stores_results}
            if number == BEFORE:
                results.append(site.send("step", number, event, time_limit=limit_s, **options))
            else:
                results.append(site.send("step", number, **options))
    return results


def cases():
    """Yield each pool and event, with and without results. `make proof` has those that add no path of the node."""
    in_ci = {
        ("prefork", False): {"crash", "hard_limit", "terminate", "hold_gil", "fork"},
        ("prefork", True): {"crash", "hard_limit", "terminate", "fork", "get", "poll"},
        ("solo", False): {"recall", "shutdown"},
        ("solo", True): {"shutdown"},
    }
    for (pool, stores_results), events_in_ci in in_ci.items():
        events = ["crash", "exit", "segfault", "hard_limit", "terminate", "hold_gil", "recall", "shutdown"]
        events += ["poll"] * stores_results
        if pool == "prefork":
            events += ["fork"] + ["get"] * stores_results
        for event in events:
            yield pytest.param(pool, event, stores_results, marks=() if event in events_in_ci else pytest.mark.proof)


@pytest.mark.never_rerun
@pytest.mark.parametrize(("pool", "event", "stores_results"), list(cases()))
def test_short_tasks_run_once_whatever_happens_to_their_neighbour(tmp_path, pool, event, stores_results):
    options = ("-P", pool, "-c", "1", "--prefetch-multiplier", str(TOTAL))
    with closing(Site(tmp_path, APPS / "short_jobs.py")) as site, (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        limit_s = 0.5 * SCALE if event == "hard_limit" else None
        results = send_steps(site, stores_results=stores_results, event=event, limit_s=limit_s)
        worker = site.start_worker(*options, log_level="warning", is_awaited=False)
        eventually((tmp_path / "acted").exists)
        eventually(lambda: unsettled(site) <= TOTAL - BEFORE)
        if stores_results:
            assert [result.result for result in results[:BEFORE]] == list(range(BEFORE))
        if event in ("get", "poll"):
            assert results[BEFORE].get(timeout=WAIT_S) == BEFORE
        elif event == "terminate":
            results[BEFORE].revoke(terminate=True)
        elif event == "shutdown":
            worker.stop(signal.SIGQUIT)
            site.start_worker(*options)
        elif event == "recall":
            site.release("step")
        lock.close()
        eventually(lambda: not unsettled(site))
        with never_rerun():
            numbers = [int(line.split()[0]) for line in site.lines("runs")]
            others = sorted(number for number in numbers if number != BEFORE)
            assert others == [*range(BEFORE), *range(BEFORE + 1, TOTAL)]
            if stores_results:
                assert [results[number].result for number in others] == others


@pytest.mark.parametrize("stores_results", [False, True])
def test_a_child_runs_no_more_short_tasks_than_its_limit(tmp_path, stores_results):
    with closing(Site(tmp_path, APPS / "short_jobs.py")) as site:
        results = send_steps(site, stores_results=stores_results)
        options = ("--prefetch-multiplier", str(TOTAL), "--max-tasks-per-child", "15")
        site.start_worker("-c", "1", *options, log_level="warning")
        eventually(lambda: not unsettled(site))
        runs_by_child = Counter(line.split()[1] for line in site.lines("runs"))
        assert sorted(runs_by_child.values()) == [10, 15, 15]
        if stores_results:
            assert [result.result for result in results] == list(range(TOTAL))
