"""Workers of an app that has only coroutines, and so does not use the default pool."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac import chord
from celeriac.canvas import xstarmap
from celeriac.exceptions import WorkerLostError
from support.paths import APPS, ROOT
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with closing(Site(tmp_path, APPS / "coroutine_jobs.py")) as site:
        yield site


@pytest.mark.parametrize(
    "options",
    [
        "-c 2",
        "-c 2 -- worker_start=exec",
        pytest.param("-c 2 -P prefork,asyncio", marks=pytest.mark.proof),
        pytest.param("--autoscale 2,2", marks=pytest.mark.proof),
    ],
)
def test_the_default_pool_starts_only_when_a_task_needs_it(site: Site, options: str) -> None:
    worker = site.start_worker(*options.split())
    assert "2 (prefork, started when needed) + 100 (asyncio)" in worker.output()
    assert site.send("echo", 1).get(WAIT_S) == 1
    assert len(worker.children) == 1

    is_initialized = site.app.send_task("celeriac.plain").get(WAIT_S)
    assert is_initialized is True
    eventually(lambda: len(worker.children) == 3)
    assert worker.stop() == 0


def test_a_map_starts_the_default_pool_but_workflows_and_the_cleanup_do_not(site: Site) -> None:
    worker = site.start_worker("-c", "2")
    echo = site.app.signature("coroutine_jobs.echo")
    assert site.send("call_echo", 1).get(WAIT_S) == 1
    assert chord([echo.clone((1,)), echo.clone((2,))], echo.clone()).delay().get(WAIT_S) == [1, 2]
    assert site.app.send_task("celery.backend_cleanup").get(WAIT_S) is None
    assert len(worker.children) == 1

    assert xstarmap(echo, [(1,), (2,)]).delay().get(WAIT_S) == [1, 2]
    eventually(lambda: len(worker.children) == 3)


def test_a_crashing_coroutine_fails_without_the_default_pool(site: Site) -> None:
    worker = site.start_worker("-c", "2")
    with pytest.raises(WorkerLostError):
        site.send("crash", link_error=site.app.signature("coroutine_jobs.note_failure")).get(WAIT_S)
    eventually((site.folder / "failed").exists)

    (stats,) = site.app.control.inspect(timeout=WAIT_S, limit=1).stats().values()
    assert stats["pool"]["use"][0] == {"name": "prefork", "slots": 0, "busy": 0}
    assert worker.stop() == 0


def test_with_the_compatibility_package_the_default_pool_starts_with_the_worker(site: Site) -> None:
    shim = ROOT / "shim" / "src"
    environment = {"WITH_SHIM": "1", "CELERY_BROKER_URL": site.url, "PYTHONPATH": str(shim)}
    worker = site.start_worker("-c", "2", environment=environment, new_interpreter=True)
    assert "2 (prefork) + 100 (asyncio, started when needed)" in worker.output()
    eventually(lambda: len(worker.children) == 2)
