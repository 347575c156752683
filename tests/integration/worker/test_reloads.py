"""Real workers whose model takes long to load again, or fits only once."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import pytest

from celeriac.exceptions import TimeLimitExceeded, WorkerLostError
from celeriac.result import AsyncResult
from support.paths import APPS
from support.waiting import eventually, limit_s
from support.workers import Site

pytestmark = pytest.mark.slow

WAIT_S = limit_s(20)
APP = APPS / "reload_jobs.py"


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with closing(Site(tmp_path, APP)) as site:
        yield site


def send(site: Site, task: str) -> AsyncResult[Any]:
    return site.app.send_task(task, ["item"] if task == "batch" else [], queue=task)


def exceed_limit(site: Site, task: str, *options: str) -> AsyncResult[Any]:
    """Return the result of a call that has failed at its time limit, while its pool is still loading the model."""
    site.start_worker("-c", "1", "-Q", task, *options)
    result = send(site, task)
    with pytest.raises(TimeLimitExceeded):
        result.get(WAIT_S)
    assert not site.lines("events")
    return result


def finish_reload(site: Site, task: str) -> None:
    """Let the model load, and wait for a further call, which is committed after the failure path."""
    (site.folder / "mended").touch()
    (site.folder / "hold").unlink()
    eventually(lambda: "hook TimeLimitExceeded" in site.lines("events"))
    assert send(site, task).get(WAIT_S) == "mended"


@pytest.mark.parametrize(
    ("task", "options"),
    [
        pytest.param("plain", "-P prefork", id="prefork"),
        pytest.param("plain", "-P threads", id="threads", marks=pytest.mark.proof),
        pytest.param("batch", "", id="batch", marks=pytest.mark.proof),
    ],
)
def test_a_time_limit_is_reported_before_the_reload_and_a_forgotten_result_stays_forgotten(site, task, options):
    result = exceed_limit(site, task, *options.split())
    result.forget()

    finish_reload(site, task)
    assert site.lines("events").count("hook TimeLimitExceeded") == 1
    assert site.app.AsyncResult(result.id).state == "PENDING"


def test_a_time_limit_that_is_reported_before_the_reload_gets_no_second_reply(tmp_path, rabbit_url):
    state_store = {"STATE_BACKEND": f"sqlite:///{tmp_path}/state.db"}
    with closing(Site(tmp_path, APP, rabbit_url, "rpc://", environment=state_store)) as site:
        result = exceed_limit(site, "plain")
        result.forget()

        finish_reload(site, "plain")
        assert site.app.AsyncResult(result.id).state == "PENDING"


def test_without_a_state_store_a_time_limit_is_reported_only_with_its_commit(tmp_path):
    with closing(Site(tmp_path, APP, environment={"STATE_BACKEND": "disabled"})) as site:
        site.start_worker("-c", "1", "-Q", "plain")
        result = send(site, "plain")
        eventually(lambda: site.lines("held loads"))
        assert result.state == "PENDING"

        finish_reload(site, "plain")
        assert result.state == "FAILURE"


def replace_killed_worker(site: Site, *options: str) -> None:
    """Kill the worker during its reload, and start another, in which the task would succeed."""
    site.kill_workers()
    (site.folder / "mended").touch()
    (site.folder / "hold").unlink()
    site.start_worker("-c", "1", *options)


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    "task", ["plain", *(pytest.param(task, marks=pytest.mark.proof) for task in ("neighbour", "batch", "coroutine"))]
)
def test_a_reported_failure_stays_if_the_worker_is_killed_during_the_reload(site, task):
    # The neighbour has no preload, but waits for that of its pool.
    options = {"neighbour": ["-Q", "neighbour,plain"], "coroutine": ["-P", "asyncio"]}.get(task, [])
    result = exceed_limit(site, task, *options)
    result.forget()
    replace_killed_worker(site, "-Q", task, *options)

    with pytest.raises(TimeLimitExceeded):
        site.app.AsyncResult(result.id).get(3 * WAIT_S)
    assert site.lines("events").count("hook TimeLimitExceeded") == 1
    assert result.id in site.cli("failures", "--json").stdout


@pytest.mark.parametrize("way", ["retry", pytest.param("same id", marks=pytest.mark.proof)])
def test_a_reported_failure_does_not_end_a_later_call_with_its_id_that_crashes(site, way):
    site.start_worker("-c", "1", "-Q", "plain")
    with pytest.raises(TimeLimitExceeded):
        site.app.send_task("plain", queue="plain", task_id="chosen").get(WAIT_S)
    finish_reload(site, "plain")

    (site.folder / "crash once").touch()
    if way == "retry":
        assert site.cli("retry", "chosen").returncode == 0
    else:
        site.app.send_task("plain", queue="plain", task_id="chosen")
    eventually(lambda: site.app.AsyncResult("chosen").state == "SUCCESS")
    assert not (site.folder / "crash once").exists()


def test_a_time_limit_reaches_the_receivers_and_can_be_retried_after_the_reload(site):
    result = exceed_limit(site, "plain")
    assert "overrun" in result.traceback
    refused = site.cli("retry", result.id)
    assert "a worker still holds it" in " ".join((refused.stdout + refused.stderr).split())

    finish_reload(site, "plain")
    assert sorted(site.lines("events")) == ["hook TimeLimitExceeded", "receiver TimeLimitExceeded"]
    assert site.cli("retry", result.id).returncode == 0
    assert site.app.AsyncResult(result.id).get(WAIT_S) == "mended"


@pytest.mark.never_rerun
def test_last_attempts_run_although_no_second_model_fits(site):
    sound, bad = (site.app.send_task("generate", [prompt], queue="generate") for prompt in ("sound", "bad"))
    site.start_worker("-P", "asyncio", "-c", "4", "-Q", "generate", is_awaited=False)
    with pytest.raises(WorkerLostError):
        bad.get(2 * WAIT_S)
    assert sound.get(WAIT_S) == "sound"


def test_a_worker_is_not_ready_while_its_only_task_waits_and_no_second_model_fits(site):
    worker = site.start_worker("-P", "prefork", "-c", "1", "-Q", "plain", "--http-port", "0")
    address = eventually(lambda: re.search(r"metrics at (http://[\d.:]+)\s", worker.output()))[1]

    def probe(path: str) -> httpx.Response:
        return httpx.get(address + path, timeout=WAIT_S, trust_env=False, verify=False)

    result = site.app.send_task("waiting", ["awaited"], queue="plain")
    eventually(lambda: "wait for results, and no further process can start" in probe("/readyz").text)
    assert (probe("/healthz").status_code, probe("/readyz").status_code) == (200, 503)

    site.app.backend.store_result("awaited", 7, "SUCCESS")
    assert result.get(WAIT_S) == 7
    assert probe("/readyz").status_code == 200
