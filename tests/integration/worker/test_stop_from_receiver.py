"""Receivers take the process that they run in for the worker."""

from __future__ import annotations

from contextlib import closing

import pytest

from support.waiting import SCALE, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

APP = """
import os, signal, threading, time
from celeriac import Celeriac, signals

app = Celeriac("jobs")

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.02)

@app.task
def work():
    open("started", "w").close()
    wait_for("work.go")
    return "finished"

def stop():
    wait_for("started")
    for _ in range(int(os.environ["SIGNALS"])):
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(0.1)
    open("signalled", "w").close()

@signals.worker_ready.connect
def start_timer(**_):
    threading.Thread(target=stop, daemon=True).start()
"""


@pytest.mark.parametrize(("pool", "signals"), [("prefork", "3"), ("threads", "1")])
def test_sigterm_to_the_own_process_is_a_warm_shutdown(tmp_path, pool, signals):
    (tmp_path / "jobs.py").write_text(APP)
    with closing(Site(tmp_path, environment={"SIGNALS": signals})) as site:
        worker = site.start_worker("-P", pool, "-c", "1")
        result = site.send("work")
        eventually((tmp_path / "signalled").exists)
        site.release("work")
        assert worker.process.wait(15 * SCALE) == 0, site.logs()
        assert result.result == "finished"
