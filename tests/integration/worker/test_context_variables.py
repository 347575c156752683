"""The context variables that a task sets end with it, except for what a process sets up once."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac
from support.waiting import SCALE
from support.workers import Site, running

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["prefork", "solo"])
def app(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celeriac]:
    with running(tmp_path_factory.mktemp("context"), "-P", request.param, "-c", "1") as (client, _):
        yield client


def call(app: Celeriac, task: str, *args: Any) -> Any:
    return app.send_task(f"process_jobs.{task}", args).get(timeout=20 * SCALE)


def test_a_variable_ends_with_its_task(app: Celeriac) -> None:
    assert [call(app, "swap_variable", value) for value in ("a", "b", "c")] == [None, None, None]


def test_a_variable_ends_with_its_task_in_a_backlog_of_short_tasks(app: Celeriac) -> None:
    with app.batch():
        results = [app.send_task("process_jobs.swap_variable", (number,)) for number in range(200)]
    assert {result.get(timeout=20 * SCALE) for result in results} == {None}


def test_a_decimal_precision_from_the_first_task_stays(app: Celeriac) -> None:
    assert [call(app, "use_lazy_setup") for _ in range(2)] == [50, 50]


BATCH_SOURCE = """
import decimal
import os
from contextvars import ContextVar

from flask import Flask

from celeriac import Celeriac, Pool, signals

app = Celeriac("jobs")
tenant = ContextVar("tenant", default=None)
signals.worker_process_init.connect(lambda **_: tenant.set("start"), weak=False)
gpu = Pool("gpu", preload=lambda: None, processes=1)
if os.environ["PUSH"]:
    Flask("shop").app_context().push()


def swap(name):
    seen = tenant.get(), decimal.getcontext().prec
    tenant.set(name)
    decimal.setcontext(decimal.Context(prec=50))
    return seen


def plain(names):
    return [swap(name) for name in names]


async def awaited(names):
    return plain(names)


app.batch_task(name="jobs.plain", size=1, wait=1)(plain)
app.batch_task(name="jobs.awaited", size=1, wait=1)(awaited)
app.batch_task(name="jobs.preloaded", size=1, wait=1, preload=lambda: None)(plain)
app.batch_task(name="jobs.pooled", size=1, wait=1, pool=gpu)(plain)
app.task(name="jobs.beside", pool=gpu)(swap)
"""


@pytest.mark.proof_variants("threads|flask")
@pytest.mark.parametrize(("pool", "push"), [("prefork", ""), ("threads", ""), ("prefork", "flask")])
def test_the_variables_of_a_batch_begin_as_at_the_start_and_end_with_it(tmp_path: Path, pool: str, push: str) -> None:
    (tmp_path / "jobs.py").write_text(BATCH_SOURCE)
    with closing(Site(tmp_path, environment={"PUSH": push})) as site:
        site.start_worker("-P", pool, "-c", "1")
        seen = {
            task: [site.send(task, tenant).get(timeout=20 * SCALE) for tenant in ("acme", "globex")]
            for task in ("plain", "awaited", "preloaded", "pooled", "beside")
        }

    assert {task: [tenant for tenant, _ in runs] for task, runs in seen.items()} == dict.fromkeys(seen, ["start"] * 2)
    assert [task for task, runs in seen.items() if runs[1][1] != 50] == ["awaited"]  # like any coroutine task


RENEWING_SOURCE = """
import os

from flask import Flask, g

from celeriac import Celeriac, signals

app = Celeriac("jobs")
web = Flask("shop")
pushed = []


def push(**_):
    if not pushed:
        pushed.append(web.app_context())
        pushed[0].push()


@signals.task_postrun.connect
def renew(**_):
    pushed.pop().pop()
    push()


if os.environ["PUSH"] == "import":
    push()
else:
    getattr(signals, os.environ["PUSH"]).connect(push)


@app.task
def bill(tenant):
    return g.setdefault("tenant", tenant)
"""


@pytest.mark.proof_variants("solo")
@pytest.mark.parametrize("pool", ["prefork", "solo"])
@pytest.mark.parametrize("push", ["import", "worker_process_init", "task_prerun"])
def test_a_flask_context_that_stays_pushed_can_be_renewed_by_a_later_task(tmp_path: Path, push: str, pool: str) -> None:
    (tmp_path / "jobs.py").write_text(RENEWING_SOURCE)
    with closing(Site(tmp_path, environment={"PUSH": push})) as site:
        site.start_worker("-P", pool, "-c", "1")
        assert [site.send("bill", tenant).get(timeout=20 * SCALE) for tenant in "abc"] == ["a", "b", "c"]


def test_progress_from_the_thread_of_a_library_reaches_the_task(app: Celeriac) -> None:
    assert call(app, "upload") == 50


SITE_SOURCE = """
from concurrent.futures import ThreadPoolExecutor

from django.core.cache import caches
from django.db import connection
from django.utils import timezone

from celeriac import Celeriac

app = Celeriac("jobs")
opened = []


@app.task
def export():
    connection.ensure_connection()
    opened.append((connection.connection, caches["default"]))
    zone = timezone.get_current_timezone_name()
    timezone.activate("Asia/Tokyo")
    return zone, opened[0] == opened[-1]


@app.task(bind=True)
def upload(self):
    with ThreadPoolExecutor(1) as threads:
        threads.submit(self.progress, 1, 2).result()
    return self.AsyncResult(self.request.id).state
"""
SITE_SETTINGS = """
TIME_ZONE = "UTC"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "CONN_MAX_AGE": None}}
"""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    (tmp_path / "jobs.py").write_text(SITE_SOURCE)
    (tmp_path / "settings.py").write_text(SITE_SETTINGS)
    with closing(Site(tmp_path, environment={"DJANGO_SETTINGS_MODULE": "settings"})) as site:
        yield site


def test_the_time_zone_of_django_ends_with_the_task_and_its_connections_and_caches_stay(site: Site) -> None:
    site.start_worker("-c", "1")
    assert [site.send("export").get(timeout=20 * SCALE) for _ in range(2)] == [["UTC", True]] * 2


CONFIGURED_SOURCE = """
from django.conf import settings

from celeriac import Celeriac

settings.configure()
app = Celeriac("jobs")
opened = []


@app.task
def reuses_cache():
    from django.core.cache import caches

    opened.append(caches["default"])
    return opened[0] is opened[-1]
"""


def test_the_caches_of_django_stay_without_a_settings_module(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(CONFIGURED_SOURCE)
    with closing(Site(tmp_path)) as site:
        site.start_worker("-c", "1")
        assert [site.send("reuses_cache").get(timeout=20 * SCALE) for _ in range(2)] == [True, True]


@pytest.mark.proof_variants("asyncio|gevent")
@pytest.mark.parametrize(
    ("pool", "slots", "state"),
    [("threads", 1, "PROGRESS"), ("threads", 2, "PENDING"), ("asyncio", 1, "PROGRESS"), ("gevent", 1, "PROGRESS")],
)
def test_progress_from_a_thread_reaches_the_task_only_in_a_pool_with_one_slot(
    site: Site, pool: str, slots: int, state: str
) -> None:
    site.start_worker("-P", pool, "-c", str(slots))
    assert site.send("upload").get(timeout=20 * SCALE) == state


def test_request_batch_and_permission_to_wait_end_with_the_task(app: Celeriac) -> None:
    call(app, "leave_blocks_open")
    current, earlier_id, refusal, sent_id = call(app, "look_around")
    assert (current, earlier_id) == ("process_jobs.look_around", None)
    assert "Never call result.get()" in refusal
    assert app.AsyncResult(sent_id).get(timeout=20 * SCALE) == 3
