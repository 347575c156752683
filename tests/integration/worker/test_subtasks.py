"""What becomes of the asyncio tasks that a coroutine task has created, and of the calls that it never awaits."""

from __future__ import annotations

import re
import runpy
import sys
from contextlib import closing

import pytest

from celeriac.exceptions import SoftTimeLimitExceeded
from celeriac.testing import Sandbox
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

LIMIT_S = 0.25 * SCALE
UNWOUND = ["started", *["unwound"] * 5]


@pytest.fixture(scope="module")
def site_of(tmp_path_factory):
    """A function that returns the shared site of a pool."""
    sites = {}

    def site_of(pool):
        if pool not in sites:
            sites[pool] = Site(tmp_path_factory.mktemp(pool), APPS / "subtask_jobs.py")
            sites[pool].start_worker("-P", pool, "-c", "2" if pool == "asyncio" else "1", "-Q", "celery")
        sites[pool].send("survivors").get(WAIT_S)  # no time limit has to cover the start of a child or its loop
        return sites[pool]

    yield site_of
    for site in sites.values():
        site.close()


@pytest.mark.parametrize("pool", ["asyncio", "prefork", "threads", "solo"])
@pytest.mark.parametrize(
    ("task", "ending", "limit", "outcome"),
    [
        ("campaign", "raises", None, "ValueError"),
        ("campaign", "retries", None, "NoneType"),
        ("campaign", "waits", "soft_time_limit", "SoftTimeLimitExceeded"),
        ("campaign", "catches", "soft_time_limit", "NoneType"),
        ("campaign", "waits", "time_limit", "TimeLimitExceeded"),
        ("campaign", "waits", None, "TaskRevokedError"),
        ("wrapped", "raises", None, "ValueError"),
    ],
)
def test_subtasks_unwind_before_the_outcome_is_stored(site_of, pool, task, ending, limit, outcome):
    site = site_of(pool)
    name = f"{task}-{ending}-{limit}"
    result = site.send(task, name, ending, **({limit: LIMIT_S} if limit else {}))
    if outcome == "TaskRevokedError":
        eventually(lambda: site.lines(name))
        result.revoke(terminate=True)
    assert type(result.get(WAIT_S, propagate=False)).__name__ == outcome
    assert site.lines(name) == UNWOUND
    assert f"{result.id}] leaves" not in site.worker.output()


@pytest.mark.skipif(sys.version_info < (3, 11), reason="Python does not count cancellations")
def test_the_cleanup_of_a_subtask_that_gather_has_cancelled_is_not_interrupted(site_of):
    site = site_of("asyncio")
    with pytest.raises(SoftTimeLimitExceeded):
        site.send("gathered", "gathered", soft_time_limit=LIMIT_S).get(WAIT_S)
    assert site.lines("gathered") == ["unwound"]


@pytest.mark.skipif(sys.version_info < (3, 11), reason="Python has no TaskGroup")
@pytest.mark.parametrize("pool", ["asyncio", "prefork"])
def test_a_soft_limit_that_leaves_a_task_group_is_unwrapped(site_of, pool):
    site = site_of(pool)
    with pytest.raises(SoftTimeLimitExceeded):
        site.send("grouped", soft_time_limit=LIMIT_S).get(WAIT_S)
    assert site.send("grouped_with_retry", soft_time_limit=LIMIT_S).get(WAIT_S) == "retried"


@pytest.mark.parametrize(("task", "args"), [("campaign", ["raises"]), ("batched", [])])
def test_the_sandbox_cancels_subtasks_too(tmp_path, task, args):
    jobs = runpy.run_path(str(APPS / "subtask_jobs.py"), run_name="subtask_jobs")
    with Sandbox(jobs["app"]) as sandbox:
        result = jobs[task].delay(str(tmp_path / "notes"), *args)
        sandbox.drain()
        assert isinstance(result.get(WAIT_S, propagate=False), ValueError)
        assert (tmp_path / "notes").read_text().split() == UNWOUND


def test_a_subtask_that_another_task_awaits_goes_on(site_of):
    site = site_of("asyncio")
    creator = site.send("with_token", "fails")
    eventually(lambda: site.lines("token"))
    assert site.send("with_token", "shares").get(WAIT_S) == "token"
    assert isinstance(creator.get(WAIT_S, propagate=False), ValueError)


def test_the_subtasks_of_a_failed_batch_unwind(site_of):
    site = site_of("asyncio")
    with pytest.raises(ValueError, match="batch"):
        site.send("batched", "batch").get(WAIT_S)
    assert site.lines("batch") == UNWOUND


@pytest.mark.parametrize(("pool", "ending"), [("asyncio", "raises"), ("prefork", "raises"), ("asyncio", "waits")])
def test_a_running_step_is_recorded_before_its_subtask_is_cancelled(site_of, pool, ending):
    site = site_of(pool)
    site.send("stepping", ending, ending, soft_time_limit=2 * LIMIT_S if ending == "waits" else None).get(WAIT_S)
    assert site.lines(ending) == ["charging", "unwound"]


@pytest.mark.parametrize("pool", ["asyncio", "prefork"])
def test_detached_subtasks_go_on_and_a_stubborn_one_is_logged(site_of, pool):
    site = site_of(pool)
    site.send("succeeds").get(WAIT_S)
    assert "preloaded" not in site.send("survivors").get(WAIT_S)
    result = site.send("leaves")
    assert isinstance(result.get(WAIT_S, propagate=False), ValueError)
    assert site.send("survivors").get(WAIT_S) == [
        "after success",
        "below detached",
        "detached",
        "preloaded",
        "stubborn",
    ]
    eventually(lambda: f"{result.id}] leaves asyncio tasks running (stubborn): they did not" in site.worker.output())


@pytest.mark.parametrize("library", ["asyncpg", "psycopg", "aiohttp", "httpx"])
def test_a_pool_that_a_stopped_task_has_opened_serves_concurrent_and_later_tasks(site_of, postgres_url, library):
    site = site_of("asyncio")
    opener = site.send("opens", library, postgres_url)
    eventually(lambda: site.lines(library))
    neighbour = site.send("shares", library)
    eventually(lambda: "sharing" in site.lines(library))
    opener.revoke(terminate=True)
    assert neighbour.get(WAIT_S) == 3
    assert site.send("shares", library).get(WAIT_S) == 3
    if library == "psycopg":
        eventually(lambda: f"{opener.id}] leaves asyncio tasks running (AsyncConnectionPool" in site.worker.output())


@pytest.mark.parametrize(("pool", "task"), [("asyncio", "forgets_async"), ("prefork", "forgets")])
def test_a_forgotten_await_is_logged_with_its_line(site_of, pool, task):
    site = site_of(pool)
    source = site.lines("subtask_jobs.py")
    forgotten = [str(number) for number, line in enumerate(source, 1) if line.endswith("# forgotten")]
    result = site.send(task)
    assert result.get(WAIT_S) is True
    eventually(lambda: f"{result.id}] succeeded" in site.worker.output())
    pattern = rf"ERROR.*{result.id}] never awaited a\w+\(\) at .*subtask_jobs.py:(\d+)"
    assert re.findall(pattern, site.worker.output()) == forgotten


def test_an_installed_app_is_told_from_the_libraries_beside_it(tmp_path):
    for name, rows in {"shop": "shop.py,,\nbilling.py,,\n", "library": "library.py,,\nother/unlisted.py,,\n"}.items():
        (tmp_path / f"{name}-1.0.dist-info").mkdir()
        (tmp_path / f"{name}-1.0.dist-info" / "RECORD").write_text(rows)
    for file in ("billing.py", "unlisted.py", "library.py"):
        (tmp_path / file).write_text("import asyncio\ndef start(): return asyncio.create_task(asyncio.sleep(120))")
    (tmp_path / "shop.py").write_text(_INSTALLED_APP)
    with closing(Site(tmp_path, "shop")) as site:
        site.start_worker("-P", "asyncio")
        site.send("fail").get(WAIT_S, propagate=False)
        assert site.send("cancelled").get(WAIT_S) == [True, True, True, False]


_INSTALLED_APP = """
import asyncio, billing, celeriac, library, unlisted

app = celeriac.Celeriac("shop")
subtasks = []

@app.task
async def fail():
    subtasks.extend([asyncio.create_task(asyncio.sleep(120)), billing.start(), unlisted.start(), library.start()])
    raise ValueError

@app.task
async def cancelled():
    return [subtask.cancelled() for subtask in subtasks]
"""
