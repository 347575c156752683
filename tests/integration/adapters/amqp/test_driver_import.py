"""pika imports asyncio, which a worker must not take for a sign that the app uses it."""

from __future__ import annotations

import json

import pytest

from celeriac import Celeriac
from support.waiting import eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

APP = """
import os

from celeriac import Celeriac

app = Celeriac("jobs", broker=os.environ["BROKER"], backend="rpc://", include=["later"])
app.connection_for_write()  # loads the adapter before the module of the tasks
"""

TASKS = """
import json
import sys
from pathlib import Path

from celeriac._core.runtime.event_loop import process_loop
from celeriac.signals import worker_process_init
from jobs import app


@app.task(name="report", ignore_result=True)
def report():
    found = {"has_asyncio": "asyncio" in sys.modules, "shares_loop": process_loop.is_shared}
    app.send_task("other", queue="other", ignore_result=True)

    import asyncio

    found["has_patch"] = asyncio.BaseEventLoop.run_in_executor.__module__.startswith("celeriac")
    found["sum"] = asyncio.run(asyncio.to_thread(sum, [1, 2]))
    Path("found.txt").write_text(json.dumps(found) + "\\n")
"""

SENDS_AT_START = """
@worker_process_init.connect
def start(**_):
    app.send_task("other", queue="other", ignore_result=True)
"""

KEEPS_LOOP = """
    import asyncio

    start.loop = asyncio.get_event_loop()
"""


@pytest.fixture
def report_of(rabbit_url, tmp_path):
    def run(code):
        (tmp_path / "jobs.py").write_text(APP)
        (tmp_path / "later.py").write_text(TASKS + code)
        with Celeriac(broker=rabbit_url, backend="disabled") as app:
            app.send_task("report")

        worker = Worker(tmp_path, "-c", "1", environment={"BROKER": rabbit_url})
        try:
            worker.ready()
            eventually(lambda: lines(tmp_path / "found.txt"), 30)
        finally:
            worker.kill_all()
        return json.loads((tmp_path / "found.txt").read_text())

    return run


def test_the_child_of_a_plain_app_starts_without_asyncio(report_of):
    assert report_of("") == {"has_asyncio": False, "has_patch": False, "shares_loop": False, "sum": 3}


@pytest.mark.parametrize("module", ["asyncio", "pika"])
def test_an_import_of_the_app_itself_still_counts(report_of, module):
    assert report_of(f"import {module}") == {"has_asyncio": True, "has_patch": True, "shares_loop": False, "sum": 3}


def test_start_up_code_that_only_sends_a_task_does_not_share_the_loop(report_of):
    assert not report_of(SENDS_AT_START)["shares_loop"]


def test_start_up_code_that_keeps_the_loop_after_a_send_shares_it(report_of):
    assert report_of(SENDS_AT_START + KEEPS_LOOP)["shares_loop"]
