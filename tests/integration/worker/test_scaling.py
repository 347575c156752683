"""Autoscaling, resizing by remote control and custom pools, through real workers."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac.exceptions import ImproperlyConfigured
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow


class Scaled:
    """A worker of `scaling_jobs` and its client."""

    def __init__(self, app: Celeriac, worker: Worker) -> None:
        self.app, self.worker = app, worker

    def hold(self, name: str, count: int) -> list[Any]:
        return [self.app.send_task("scaling_jobs.hold", (name,)) for _ in range(count)]

    def started(self, name: str) -> int:
        return len(lines(self.worker.folder / name))

    def finish(self, name: str, results: list[Any]) -> set[int]:
        """Let the tasks end, check that each ran once, and return their process ids."""
        (self.worker.folder / f"{name}.go").touch()
        pids = {result.get(WAIT_S) for result in results}
        assert self.started(name) == len(results)
        return pids

    def ask(self, command: str, **arguments: Any) -> Any:
        (reply,) = self.app.control.broadcast(command, arguments, reply=True, timeout=WAIT_S, limit=1)
        return next(iter(reply.values()))


@contextmanager
def scaled(folder: Path, *options: str, url: str = "", **environment: str) -> Iterator[Scaled]:
    shutil.copy(APPS / "scaling_jobs.py", folder)
    url = url or f"sqlite:///{folder}/celeriac.db"
    backend = "rpc://" if url.startswith("amqp") else url
    environment |= {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": backend, "AUTOSCALE_KEEPALIVE": "0.3"}
    worker = Worker(folder, *options, app="scaling_jobs", environment=environment)
    app = Celeriac("client", broker=url, backend=backend, set_as_current=False)
    try:
        yield Scaled(app, worker.ready())
    finally:
        worker.kill_all()
        app.close()


@pytest.mark.parametrize(
    "broker_url",
    ["sqlite", pytest.param("redis", marks=pytest.mark.proof), pytest.param("rabbit", marks=pytest.mark.proof)],
    indirect=True,
)
def test_an_autoscaled_pool_follows_the_work_from_no_process_to_its_maximum_and_back(tmp_path, broker_url):
    with scaled(tmp_path, "--autoscale=3", url=broker_url) as pool:
        assert pool.ask("stats")["autoscaler"] == {"max": 3, "min": 0, "current": 0, "qty": 0}
        for name in ("first", "second"):
            assert not pool.worker.children
            results = pool.hold(name, 6)
            eventually(lambda name=name: pool.started(name) == 3)
            assert len(pool.finish(name, results)) == 3
            eventually(lambda: not pool.worker.children)


def test_remote_control_changes_the_bounds_of_autoscale(tmp_path):
    with scaled(tmp_path, "--autoscale=2,1") as pool:
        assert pool.ask("autoscale", max=4, min=3) == {"ok": "autoscale now max=4 min=3"}
        eventually(lambda: len(pool.worker.children) == 3)
        results = pool.hold("held", 4)
        eventually(lambda: pool.started("held") == 4)
        assert pool.ask("autoscale", max=1, min=1) == {"ok": "autoscale now max=1 min=1"}
        assert len(pool.finish("held", results)) == 4
        eventually(lambda: len(pool.worker.children) == 1)
        assert "min from 0 to max" in pool.ask("autoscale", max=1, min=2)["error"]
        assert "not supported with autoscale" in pool.ask("pool_grow")["error"]


def test_a_custom_autoscaler_sets_the_size_on_its_own_thread_and_may_fail(tmp_path):
    with scaled(tmp_path, "--autoscale=3,1", "--", "worker_autoscaler=scaling_jobs:FileAutoscaler") as pool:
        eventually(lambda: "The autoscaler failed" in pool.worker.output())
        assert len(pool.finish("held", pool.hold("held", 2))) == 1
        for wanted, size in ((9, 3), (2, 2)):
            (tmp_path / "wanted").write_text(str(wanted))
            eventually(lambda size=size: len(pool.worker.children) == size)
        assert set(lines(tmp_path / "scaler-thread")) == {"autoscaler"}


@pytest.mark.parametrize(
    "kind",
    [
        "prefork",
        "threads",
        *(pytest.param(name, marks=pytest.mark.proof) for name in ("gevent", "eventlet", "asyncio")),
    ],
)
def test_pool_grow_starts_waiting_tasks_and_pool_shrink_lets_running_ones_finish(tmp_path, kind):
    with scaled(tmp_path, "-P", kind, "-c", "1") as pool:
        results = pool.hold("grown", 3)
        eventually(lambda: pool.started("grown") == 1)
        assert pool.ask("pool_grow", n=2) == {"ok": "pool will grow"}
        eventually(lambda: pool.started("grown") == 3)
        assert pool.ask("stats")["pool"]["max-concurrency"] == 3
        assert pool.ask("pool_shrink", n=2) == {"ok": "pool will shrink"}
        pool.finish("grown", results)
        eventually(lambda: len(pool.worker.children) == 1)
        results = pool.hold("shrunk", 3)
        eventually(lambda: pool.started("shrunk"))
        assert len(pool.ask("active")) == 1
        pool.finish("shrunk", results)
        assert "must be from 1 to 65" in pool.ask("pool_shrink")["error"]
        assert "must be from 1 to 65" in pool.ask("pool_grow", n=1000)["error"]


@pytest.mark.parametrize("kind", ["threads", pytest.param("gevent", marks=pytest.mark.proof)])
def test_autoscale_changes_the_slots_of_a_pool_with_one_process(tmp_path, kind):
    with scaled(tmp_path, "-P", kind, "--autoscale=4,1") as pool:
        results = pool.hold("held", 6)
        eventually(lambda: pool.started("held") == 4)
        assert len(pool.finish("held", results)) == 1
        eventually(lambda: pool.ask("stats")["autoscaler"]["current"] == 1)


def test_a_custom_pool_runs_tasks_on_its_own_threads_with_time_limits(tmp_path):
    with scaled(tmp_path, "-P", "custom", "-c", "2", CELERY_CUSTOM_WORKER_POOL="scaling_jobs:ExecutorPool") as pool:
        assert pool.app.send_task("scaling_jobs.thread_name").get(WAIT_S).startswith("own")
        assert pool.app.send_task("scaling_jobs.hold", ("soft",), soft_time_limit=0.2).get(WAIT_S) == "soft limit"
        assert pool.worker.stop() == 0
    assert lines(tmp_path / "pool") == ["start 2 scaling_jobs", "stop"]


def test_a_custom_prefork_pool_has_a_process_per_task(tmp_path):
    with scaled(tmp_path, "-c", "2", "--", "worker_pool=scaling_jobs.NotingPool") as pool:
        results = pool.hold("held", 2)
        eventually(lambda: pool.started("held") == 2)
        assert len(pool.finish("held", results)) == 2
    assert lines(tmp_path / "pool") == ["scaling_jobs.hold"] * 2


@pytest.mark.parametrize(
    ("options", "settings", "text"),
    [
        ({"autoscale": "many"}, {}, "--autoscale many: give the maximum"),
        ({"autoscale": "3,2,1"}, {}, "--autoscale 3,2,1"),
        ({"autoscale": "3,10"}, {}, "write --autoscale=10,3"),
        ({"autoscale": "0,0"}, {}, "at least 1"),
        ({"autoscale": "3,-1"}, {}, "--autoscale 3,-1"),
        ({"autoscale": "3", "pool": "solo"}, {}, "solo pool runs one task"),
        ({"autoscale": "3"}, {"worker_autoscaler": "nowhere:Scaler"}, "worker_autoscaler: 'nowhere:Scaler' cannot be"),
        ({"pool": "json:JSONDecoder"}, {}, "must be a subclass of celeriac.concurrency.BasePool"),
        ({"pool": "custom"}, {}, "CELERY_CUSTOM_WORKER_POOL"),
        ({"pool": "gevent,eventlet"}, {}, "choose one of them"),
    ],
)
def test_invalid_options_are_refused_at_the_start(options, settings, text):
    app = Celeriac("refused", broker="memory://", set_as_current=False)
    app.conf.update(settings)
    with pytest.raises(ImproperlyConfigured, match=text):
        app._celeriac.worker_config(**options)


def test_the_custom_pool_may_be_a_built_in_one(monkeypatch):
    monkeypatch.setenv("CELERY_CUSTOM_WORKER_POOL", "celery.concurrency.prefork:TaskPool")
    app = Celeriac("custom", broker="memory://", set_as_current=False)

    custom, prefork = (app._celeriac.worker_config(pool=name, concurrency=2) for name in ("custom", "prefork"))

    assert custom.policy.pools == prefork.policy.pools
