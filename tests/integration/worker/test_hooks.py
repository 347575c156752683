"""Hooks and receivers, plain and async, of plain and async tasks: each makes a query with Django, wherever the task runs."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pytest

from celeriac.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from support.paths import APPS
from support.processes import run_python
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

START = ["task_prerun", "before_start"]
END = ["after_return", "task_postrun"]
PUBLISH = ["before_task_publish", "after_task_publish", "task_sent"]
SUCCESS = [*START, "on_success", "task_success", *END]
ENDINGS = {
    "succeed": SUCCESS,
    "fail": [*START, "on_failure", "task_failure", *END],
    "retry": [*START, *PUBLISH, "on_retry", "task_retry", "task_postrun", *SUCCESS],
    "replace": [*START, "on_replace", "task_postrun"],
    "unprocessable": [*START, "task_internal_error", "on_failure", "task_failure", *END],
}
HANDLED = {"on_failure": "KeyError", "task_failure": "KeyError", "on_retry": "Retry", "task_retry": "Retry"}
ROWS = "SELECT task_id, name, handled FROM calls ORDER BY id"
OTHERS = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"


class Call(NamedTuple):
    task: str
    ending: str
    id: str


def calls_of(bodies: Sequence[str], endings: Sequence[str]) -> list[Call]:
    table = product(bodies, ("plain", "async", "mixed"), endings)
    return [Call(f"hook_jobs.{body}_{kind}", ending, f"{body}-{kind}-{ending}") for body, kind, ending in table]


def run_all(site: Site, calls: Sequence[Call]) -> list[Any]:
    results = [site.app.send_task(call.task, [call.ending], task_id=call.id) for call in calls]
    return [result.get(WAIT_S, propagate=False) for result in results]


def check(calls: Sequence[Call], values: Sequence[Any], rows: Sequence[Any], unsent: Sequence[str] = ()) -> None:
    for call, value in zip(calls, values, strict=True):
        own = [(name, handled) for task_id, name, handled in rows if task_id == call.id]
        assert [name for name, _ in own] == [name for name in ENDINGS[call.ending] if name not in unsent], call
        if call.ending != "unprocessable":
            assert own == [(name, HANDLED.get(name)) for name, _ in own], call
        if call.ending == "succeed" and "batch" not in call.task:
            assert value == [call.id, "Asia/Tokyo"]


@pytest.fixture(scope="module")
def database_url(postgres_server: Any) -> str:
    return postgres_server.new_database()


@pytest.fixture
def database(database_url: str) -> Iterator[psycopg.Connection]:
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE calls (id serial, task_id text, name text, handled text)")
        yield connection
        connection.execute("DROP TABLE calls")


@pytest.fixture
def site(tmp_path: Path, database_url: str, database: psycopg.Connection) -> Iterator[Site]:
    environment = {"HOOKS_DATABASE": database_url, "DJANGO_SETTINGS_MODULE": "hook_jobs", "CELERY_SKIP_CHECKS": "1"}
    with closing(Site(tmp_path, APPS / "hook_jobs.py", environment=environment)) as site:
        yield site


@pytest.mark.proof_variants("^(solo|threads|eventlet)$")
@pytest.mark.parametrize(
    "pool", ["prefork", "solo", "threads", "threads with one loop", "asyncio", "gevent", "eventlet"]
)
def test_every_hook_and_receiver_can_query_in_every_pool(site: Site, database: psycopg.Connection, pool: str):
    if pool == "threads with one loop":
        pool = "threads"
        site.environment["HOOKS_SHARED_LOOP"] = "1"
    site.start_worker("-P", pool, "-c", "1" if pool in ("prefork", "solo") else "4")
    site.send("unknown")
    site.send("hook_threads", expires=-1)
    calls = calls_of(["function", "coroutine"], list(ENDINGS))
    if pool == "asyncio":  # a batch task has the same process in every pool
        calls += calls_of(["batch"], ["succeed"])
    check(calls, run_all(site, calls), database.execute(ROWS).fetchall())
    in_node = {(f"{kind} task_{name}",) for kind in ("plain", "async") for name in ("received", "revoked", "unknown")}
    eventually(lambda: set(database.execute("SELECT name FROM calls WHERE task_id = 'node'")) == in_node)


@pytest.mark.parametrize("mode", ["sandbox", "eager", "eager on a loop"])
def test_every_hook_and_receiver_can_query_without_a_worker(site: Site, database: psycopg.Connection, mode: str):
    is_on_loop = mode == "eager on a loop"
    calls = calls_of(["coroutine"] if is_on_loop else ["function", "coroutine"], ["succeed", "fail", "retry"])
    if mode == "sandbox":
        calls += calls_of(["batch"], ["succeed"])
    done = run_python(["hook_jobs.py", mode, json.dumps(calls)], cwd=site.folder, env=os.environ | site.environment)
    assert done.returncode == 0, done.stderr
    values, rows = json.loads(done.stdout)
    check(calls, values, rows, unsent=() if mode == "sandbox" else PUBLISH)
    if not is_on_loop:
        assert database.execute(ROWS).fetchall() == [], "written outside the caller's transaction"


def test_an_override_of_a_send_can_query_for_the_calls_of_a_coroutine(site: Site, database: psycopg.Connection):
    site.start_worker("-P", "asyncio")
    site.send("audited", "first").get(WAIT_S)
    expected = ["own delay", "own delay of many", "task", "signature", "chain", "later step"]
    eventually(lambda: [name for task_id, name, _ in database.execute(ROWS) if task_id == "audited"] == expected)


def test_the_threads_of_hooks_close_expired_connections(site: Site, database: psycopg.Connection):
    site.start_worker("-P", "asyncio", environment={"HOOKS_CONN_MAX_AGE": "0"})
    calls = calls_of(["function", "coroutine"], ["retry"])
    check(calls, run_all(site, calls), database.execute(ROWS).fetchall())
    eventually(lambda: database.execute(f"SELECT count(*) {OTHERS}").fetchone() == (1,))  # that of the node


def test_hooks_recover_from_closed_connections_and_open_transactions(site: Site, database: psycopg.Connection):
    site.start_worker("-P", "asyncio", "-c", "1")
    run_all(site, calls_of(["function", "coroutine"], ["fail"]))
    database.execute(f"SELECT pg_terminate_backend(pid, 10000) {OTHERS}")
    site.send("held", "transaction").get(WAIT_S)
    calls = calls_of(["function", "coroutine"], ["succeed"])
    check(calls, run_all(site, calls), database.execute(ROWS).fetchall())


@pytest.mark.parametrize("pool", ["prefork", "asyncio"])
def test_the_threads_of_a_task_recover_from_closed_connections(site: Site, database: psycopg.Connection, pool: str):
    site.start_worker("-P", pool, "-c", "1")
    for name in ("query_on_threads", "query_in_own_loop") * 2:
        site.send(name).get(WAIT_S)
        database.execute(f"SELECT pg_terminate_backend(pid, 10000) {OTHERS}")
    assert database.execute("SELECT count(*) FROM calls WHERE task_id = 'threads'").fetchone() == (6,)


def test_a_blocked_hook_holds_up_neither_other_coroutines_nor_a_time_limit(site: Site, database: psycopg.Connection):
    site.start_worker("-P", "asyncio")
    assert site.send("hook_threads").get(WAIT_S) == 0, "a task without hooks has used a thread"
    in_prerun = site.send("held", "task_prerun", soft_time_limit=0.1)
    eventually((site.folder / f"{in_prerun.id}.held").exists)
    with pytest.raises(SoftTimeLimitExceeded):
        site.send("held", "before_start", soft_time_limit=0.3).get(WAIT_S)
    site.release(in_prerun.id)
    with pytest.raises(SoftTimeLimitExceeded):
        in_prerun.get(WAIT_S)
    with pytest.raises(TimeLimitExceeded):
        site.send("held", "before_start", time_limit=0.3).get(WAIT_S)
    failures = [(thread, error) for task_id, thread, error in database.execute(ROWS) if task_id != "node"]
    assert failures == [("MainThread", "SoftTimeLimitExceeded")] * 2 + [("MainThread", "TimeLimitExceeded")]
