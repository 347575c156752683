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


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("pool", "event"),
    [
        *(("prefork", event) for event in ("crash", "hard_limit", "terminate", "hold_gil", "fork")),
        *(("solo", event) for event in ("recall", "shutdown")),
        *(pytest.param("prefork", event, marks=pytest.mark.proof) for event in ("recall", "shutdown")),
        *(
            pytest.param("solo", event, marks=pytest.mark.proof)
            for event in ("crash", "hard_limit", "terminate", "hold_gil")
        ),
    ],
)
def test_short_tasks_run_once_whatever_happens_to_their_neighbour(tmp_path, pool, event):
    options = ("-P", pool, "-c", "1", "--prefetch-multiplier", str(TOTAL))
    with closing(Site(tmp_path, APPS / "short_jobs.py")) as site, (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with site.app.batch():
            for number in range(BEFORE):
                site.send("step", number, ignore_result=True)
            limit_s = 0.5 * SCALE if event == "hard_limit" else None
            neighbour = site.send("step", BEFORE, event, time_limit=limit_s, ignore_result=True)
            for number in range(BEFORE + 1, TOTAL):
                site.send("step", number, ignore_result=True)
        worker = site.start_worker(*options, log_level="warning", is_awaited=False)
        eventually((tmp_path / "acted").exists)
        eventually(lambda: unsettled(site) <= TOTAL - BEFORE)
        if event == "terminate":
            neighbour.revoke(terminate=True)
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


def test_a_child_runs_no_more_short_tasks_than_its_limit(tmp_path):
    with closing(Site(tmp_path, APPS / "short_jobs.py")) as site:
        with site.app.batch():
            for number in range(TOTAL):
                site.send("step", number, ignore_result=True)
        site.start_worker("-c", "1", "--prefetch-multiplier", str(TOTAL), "--max-tasks-per-child", "15")
        eventually(lambda: not unsettled(site))
        runs_by_child = Counter(line.split()[1] for line in site.lines("runs"))
        assert sorted(runs_by_child.values()) == [10, 15, 15]
