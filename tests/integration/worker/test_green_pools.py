"""The gevent and eventlet pools, through real workers."""

from __future__ import annotations

import importlib.util
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from celeriac import Celeriac, maybe_patch_concurrency
from celeriac.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

POOLS = ["gevent", "eventlet"]


def require(pool: str) -> None:
    if importlib.util.find_spec(pool) is None:
        pytest.skip(f"{pool} is not installed")


@contextmanager
def green(folder: Path, *options: str, url: str = "", prelude: str = "") -> Iterator[tuple[Celeriac, Worker]]:
    source = (APPS / "green_jobs.py").read_text().replace("from __future__ import annotations", prelude)
    (folder / "green_jobs.py").write_text(source)
    url = url or f"sqlite:///{folder}/celeriac.db"
    backend = "rpc://" if url.startswith("amqp") else url
    environment = {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": backend}
    worker = Worker(folder, *options, app="green_jobs", environment=environment)
    app = Celeriac("client", broker=url, backend=backend, set_as_current=False)
    try:
        yield app, worker.ready()
    finally:
        worker.kill_all()
        app.close()


def send(app: Celeriac, task: str, *args, **options):
    return app.send_task(f"green_jobs.{task}", args, **options)


@pytest.fixture(scope="module", params=POOLS)
def shared(request, tmp_path_factory):
    require(request.param)
    with green(tmp_path_factory.mktemp(request.param), "-P", request.param, "-c", "100") as (app, worker):
        yield request.param, app, worker


def test_the_patch_precedes_the_import_of_the_app_and_applies_in_tasks(shared):
    pool, app, _ = shared
    assert send(app, "patched_by").get(WAIT_S) == [pool, pool]


def test_all_slots_run_at_once_on_one_thread_each_with_its_own_request(shared):
    _, app, _ = shared
    results = [send(app, "meet", 100) for _ in range(100)]
    (answer,) = {tuple(result.get(WAIT_S)) for result in results}
    assert answer[1] is True


def test_the_node_has_real_threads_selectors_and_tls_sockets(shared):
    _, app, worker = shared
    assert app.control.ping(timeout=WAIT_S, limit=1)
    assert len(os.listdir(f"/proc/{worker.node}/task")) >= 4
    send(app, "pid").get(WAIT_S)
    assert set(eventually(lambda: lines(worker.folder / "node-socket"))) == {"ssl socket _socket builtins"}
    assert set(lines(worker.folder / "node-selectors")) == {"select select"}


@pytest.mark.parametrize("how", ["waits", "computes"])
def test_a_soft_limit_is_raised_in_the_task(shared, how):
    _, app, _ = shared
    assert send(app, "linger", f"soft-{how}", how, soft_time_limit=0.2).get(WAIT_S) == "soft limit"


@pytest.mark.parametrize("how", ["waits", "computes"])
def test_a_hard_limit_unwinds_the_task_and_spares_its_neighbour(shared, how):
    _, app, worker = shared
    neighbour = send(app, "hold", f"beside-{how}")
    eventually(lambda: lines(worker.folder / f"beside-{how}"))
    with pytest.raises(TimeLimitExceeded):
        send(app, "linger", f"hard-{how}", how, time_limit=0.2).get(WAIT_S)
    (worker.folder / f"beside-{how}.go").touch()
    assert lines(worker.folder / f"hard-{how}") == [str(neighbour.get(WAIT_S)), "unwound"]


def test_a_task_can_run_a_program_and_wait_for_another_task(shared):
    _, app, _ = shared
    assert send(app, "run_program").get(WAIT_S) == "42\n"
    assert send(app, "ask").get(WAIT_S) in shared[2].children


def test_the_event_loop_of_a_task_is_hidden_from_its_neighbours(shared):
    _, app, worker = shared
    results = [send(app, "run_loop", "loops", how) for how in 2 * ["awaits", "blocks", "async_to_sync"]]
    eventually(lambda: len(lines(worker.folder / "loops")) == 6)
    with pytest.raises(SoftTimeLimitExceeded):
        send(app, "sleep_on_loop", soft_time_limit=0.2).get(WAIT_S)
    with pytest.raises(RuntimeError, match="no running event loop"):
        send(app, "get_loop").get(WAIT_S)
    (worker.folder / "loops.go").touch()
    assert [result.get(WAIT_S) for result in results] == [True] * 6


def test_coroutines_get_a_child_of_their_own(shared):
    _, app, _ = shared
    results = [send(app, "coroutine") for _ in range(5)]
    assert send(app, "pid").get(WAIT_S) not in {result.get(WAIT_S) for result in results}


@pytest.mark.never_rerun
def test_the_task_of_a_killed_child_runs_again(shared):
    _, app, worker = shared
    result = send(app, "hold", "killed")
    (first,) = eventually(lambda: lines(worker.folder / "killed"))
    os.kill(int(first), signal.SIGKILL)
    eventually(lambda: len(lines(worker.folder / "killed")) == 2)
    (worker.folder / "killed.go").touch()
    assert result.get(WAIT_S) != int(first)
    assert send(app, "run_program").get(WAIT_S) == "42\n"


def test_eventlet_sends_its_signals_and_a_warm_shutdown_lets_the_task_finish(tmp_path):
    require("eventlet")
    with green(tmp_path, "--pool=eventlet") as (app, worker):
        result = send(app, "hold", "held")
        eventually(lambda: lines(tmp_path / "held"))
        worker.process.terminate()
        eventually(lambda: "warm shutdown" in worker.output().lower())
        (tmp_path / "held.go").touch()
        assert result.get(WAIT_S)
        assert worker.process.wait(WAIT_S) == 0
        assert "Traceback" not in worker.output()
    assert lines(tmp_path / "signals") == [
        "eventlet_pool_started EventletPool",
        "eventlet_pool_apply EventletPool args kwargs target",
        "eventlet_pool_preshutdown EventletPool",
        "eventlet_pool_postshutdown EventletPool",
    ]


@pytest.mark.parametrize(
    ("pool", "server"),
    [
        ("gevent", "redis"),
        pytest.param("eventlet", "redis", marks=pytest.mark.proof),
        *(pytest.param(pool, "rabbit", marks=pytest.mark.proof) for pool in POOLS),
    ],
)
def test_tasks_send_and_wait_concurrently_on_a_server(tmp_path, request, pool, server):
    require(pool)
    with green(tmp_path, "-P", pool, "-c", "20", url=request.getfixturevalue(f"{server}_url")) as (app, worker):
        results = [send(app, "ask") for _ in range(30)]
        assert {result.get(WAIT_S) for result in results} == set(worker.children)
        assert worker.stop() == 0
        assert "Traceback" not in worker.output()


@pytest.mark.proof
@pytest.mark.parametrize("pool", POOLS)
@pytest.mark.parametrize("how", ["setting", "app", "exec"])
def test_the_pool_works_however_the_patch_comes_about(tmp_path, pool, how):
    require(pool)
    own_patch = {
        "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
        "eventlet": "import eventlet; eventlet.monkey_patch()",
    }
    options = ("-P", pool, "--", "worker_start=exec") if how == "exec" else ("--", f"worker_pool={pool}")
    with green(tmp_path, "-c", "9", *options, prelude=own_patch[pool] if how == "app" else "") as (app, worker):
        assert send(app, "patched_by").get(WAIT_S) == ["time" if how == "setting" else pool, pool]
        assert all(result.get(WAIT_S) for result in [send(app, "meet", 9) for _ in range(9)])
        assert send(app, "linger", "soft", "waits", soft_time_limit=0.2).get(WAIT_S) == "soft limit"
        assert ("after the app was imported" in worker.output()) == (how == "setting")
        assert worker.stop() == 0
        assert "Traceback" not in worker.output()


@pytest.mark.proof
@pytest.mark.parametrize("pool", POOLS)
def test_a_task_that_blocks_the_hub_keeps_its_lease(tmp_path, redis_url, pool):
    require(pool)
    with green(tmp_path, "-P", pool, "--", "worker_lease_s=2", url=redis_url) as (app, _):
        send(app, "block_hub", 6).get(WAIT_S)
    assert len(lines(tmp_path / "blocked")) == 1


def test_a_missing_library_is_refused_with_the_extra_to_install(tmp_path):
    shutil.copy(APPS / "green_jobs.py", tmp_path)
    (tmp_path / "gevent.py").write_text("raise ImportError('No module named gevent')")
    command = [sys.executable, "-m", "celeriac", "-A", "green_jobs", "worker", "-P", "gevent"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode != 0
    assert '[gevent]"' in done.stderr


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ("celery worker -P gevent", ["gevent"]),
        ("celery worker -Pgevent", ["gevent"]),
        ("celery worker --pool=eventlet -c 5", ["eventlet"]),
        ("celery worker --pool celery.concurrency.gevent:TaskPool", ["gevent"]),
        ("celery worker -Q gevent -P threads", []),
        ("celery worker -P", []),
    ],
)
def test_maybe_patch_concurrency_finds_the_pool_on_a_command_line(argv, expected):
    called = []
    maybe_patch_concurrency(argv.split(), patches={name: lambda name=name: called.append(name) for name in POOLS})
    assert called == expected


_NOTE_PATCH = """
import time
from celeriac import shared_task
from celeriac.signals import worker_process_init

_PATCHED_BY = time.sleep.__module__.partition(".")[0]

@worker_process_init.connect
def note_patch(**_):
    note("started", _PATCHED_BY)

# A pool starts with the worker only if a task uses it.
shared_task(name="in_prefork", pool="prefork")(lambda: None)
"""


@pytest.mark.proof_variants("eventlet")
@pytest.mark.parametrize("pool", POOLS)
def test_only_the_green_child_started_by_exec_is_patched_before_its_import(tmp_path, pool):
    require(pool)
    options = ("-P", f"{pool},prefork", "-c", "1", "--", "worker_start=exec")
    with green(tmp_path, *options, prelude=_NOTE_PATCH) as (app, worker):
        eventually(lambda: len(lines(tmp_path / "started")) >= 2, 30)
        assert sorted(lines(tmp_path / "started")) == [pool, "time"]
        send(app, "patched_by").get(WAIT_S)
        assert worker.stop() == 0
        assert "Traceback" not in worker.output()
        assert "MonkeyPatchWarning" not in worker.output()
