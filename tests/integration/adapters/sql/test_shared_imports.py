"""A worker imports the adapter before it forks, unless its processes need different imports."""

import re
from contextlib import closing

import pytest

from support.waiting import WAIT_S
from support.workers import Site

pytestmark = pytest.mark.slow

JOBS = """
import logging.config
import sys

from celeriac import Celeriac, signals

app = Celeriac()

@signals.celeryd_after_setup.connect
def disable_existing_loggers(**_):
    logging.config.dictConfig({"version": 1, "loggers": {"celeriac.worker": {}}})

@app.task
def first_send():
    before = set(sys.modules)
    app.send_task("other", queue="unread")
    assert not [name for name in ("celeriac.sql", "sqlalchemy", "psycopg") if logging.getLogger(name).disabled]
    return sorted(set(sys.modules) - before)
"""


def imported_by_first_send(folder, url, pool):
    (folder / "jobs.py").write_text(JOBS)
    with closing(Site(folder, broker=url)) as site:
        site.start_worker("-c", "1", "-P", pool, new_interpreter=True)
        return site.send("first_send").get(WAIT_S)


def test_the_first_send_of_a_child_imports_no_driver(tmp_path, postgres_url):
    modules = imported_by_first_send(tmp_path, postgres_url, "prefork")
    assert [name for name in modules if name.startswith(("sqlalchemy", "psycopg"))] == []


def test_the_processes_of_a_starting_worker_import_the_driver_once_and_no_operations(tmp_path, postgres_url):
    (tmp_path / "jobs.py").write_text(JOBS)
    with closing(Site(tmp_path, broker=postgres_url)) as site:
        worker = site.start_worker("-c", "2", new_interpreter=True, environment={"PYTHONPROFILEIMPORTTIME": "1"})
        modules = re.findall(r"^import time:.*\| +(\S+)$", worker.output(), re.MULTILINE)
    assert [modules.count(name) for name in ("sqlalchemy", "psycopg", "celeriac.operations")] == [1, 1, 0]


def test_a_green_pool_does_not_share_its_driver_with_the_node(tmp_path, postgres_url):
    pytest.importorskip("gevent", reason="gevent is not installed")
    assert "psycopg" in imported_by_first_send(tmp_path, postgres_url, "gevent")
