"""What surrounds a task's body on each pool: local state, `__call__`, the event loop and calls on other threads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from celeriac.exceptions import ImproperlyConfigured, SoftTimeLimitExceeded, TimeLimitExceeded
from integration.worker.test_green_pools import require
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, is_alive

pytestmark = pytest.mark.slow

LIMIT_S = 0.25 * SCALE
GREEN = ("gevent", "eventlet")


def proof(*values: str) -> Any:
    return pytest.param(*values, marks=pytest.mark.proof)


class Project(Site):
    """A worker with the tasks of `state_jobs`, and a client. "mixed" is the worker without ``-P``."""

    def __init__(self, folder: Path, pool: str) -> None:
        super().__init__(folder, APPS / "state_jobs.py", f"sqlite:///{folder}/celeriac.db")
        self.pool = pool

    def call(self, task: str, *args: Any, **options: Any) -> Any:
        return self.send(task, *args, **options).get(WAIT_S)


@contextmanager
def started(folder: Path, pool: str, slots: int = 1, start_up: str = "") -> Iterator[Project]:
    if pool in GREEN:
        require(pool)
    pool_options = () if pool == "mixed" else ("-P", pool)
    with closing(Project(folder, pool)) as project:
        project.start_worker("-c", str(slots), *pool_options, environment={"START_UP": start_up})
        yield project


@pytest.fixture(scope="module", params=["mixed", "threads", *GREEN, *map(proof, ("prefork", "asyncio", "solo"))])
def project(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    with started(tmp_path_factory.mktemp(request.param), request.param) as made:
        yield made


def test_only_greenlets_start_each_task_without_local_state(project: Project) -> None:
    """Celery 5.7 starts a greenlet for each task, and reuses threads and processes."""
    seen = [set(project.call("swap_user", user)) for user in ("alice", "bob", "carol")]
    if project.pool in GREEN:
        assert seen == [{None}] * 3
        eventually(lambda: "unfinished line of carol" in project.worker.output())
    else:
        assert "bob" in seen[2]


@pytest.mark.parametrize("task", ["look", "look_async"])
def test_code_that_outlives_a_task_no_longer_sees_its_request(project: Project, task: str) -> None:
    """On free-threaded Python 3.14, every thread inherits the context of the code that starts it."""
    assert project.call(task, task_id=f"first-{task}") == [f"first-{task}", True]
    assert project.call(task) == [None, False]


@pytest.mark.parametrize("base", ["WrapsRun", "WrapsSuper", "Awaits", "AsyncioRun", "Helper", "OwnLoop", "AsyncToSync"])
def test_a_coroutine_runs_inside_the_call_of_its_base_class(project: Project, base: str) -> None:
    on_thread = None if base == "AsyncToSync" else "acme"  # asgiref runs the coroutine on another thread
    assert project.call(base, "acme") == ["acme", "acme", on_thread]
    with pytest.raises(LookupError, match="rolled back"):
        project.call(base, "unknown")


def test_a_soft_limit_reaches_a_coroutine_inside_a_plain_call(project: Project) -> None:
    assert project.call("WrapsRun", "slow", soft_time_limit=LIMIT_S) == ["soft limit", "slow", "slow"]


@pytest.mark.parametrize("base", ["WrapsSuper", "Awaits", "AsyncioRun"])
def test_map_runs_a_coroutine_inside_the_call_of_its_base_class(project: Project, base: str) -> None:
    mapped = project.app.send_task("celery.map", kwargs={"task": {"task": f"state_jobs.{base}"}, "it": ["a"]})
    assert mapped.get(WAIT_S) == [["a", "a", "a"]]


@pytest.mark.parametrize("base", ["Bypasses", "Drops", "WrapsAwaits"])
def test_a_call_that_returns_before_the_coroutine_starts_fails_the_task(project: Project, base: str) -> None:
    with pytest.raises(ImproperlyConfigured, match="async def __call__"):
        project.call(base, "acme")


@pytest.mark.parametrize("task", ["fail", "fail_async"])
def test_hooks_and_receivers_run_while_the_exception_is_being_handled(project: Project, task: str) -> None:
    """The values of `sys.exc_info()` are those observed in a prefork worker of Celery 5.7."""
    with pytest.raises(KeyError):
        project.call(task, link_error=project.app.signature("state_jobs.errback"))
    assert project.lines(f"state_jobs.{task}") == [
        "on_retry Retry",
        "task_retry Retry",
        "task_postrun NoneType",
        "on_failure KeyError",
        "task_failure KeyError",
        "after_return NoneType",
        "errback KeyError",
        "task_postrun NoneType",
    ]


@pytest.mark.parametrize("through", ["to_thread", "sync_to_async"])
def test_a_time_limit_is_also_raised_in_the_call_on_another_thread(project: Project, through: str) -> None:
    process = project.call("pid")
    assert project.call("on_thread", through, through, "loops", soft_time_limit=LIMIT_S) == "soft limit"
    assert project.lines(through) == [str(process), "unwound"]
    assert project.call("pid") == process


@pytest.mark.parametrize(("task", "goes_on"), [("meet", False), ("meet_on_kept_loop", True)])
def test_a_soft_limit_stops_a_coroutine_task_but_not_a_wrapped_coroutine(
    tmp_path: Path, task: str, goes_on: bool
) -> None:
    with started(tmp_path, "prefork") as project:
        with pytest.raises(SoftTimeLimitExceeded):
            project.call(task, False, soft_time_limit=LIMIT_S)

        project.call(task, True)
        assert bool(project.lines("met")) == goes_on


@pytest.mark.proof
def test_a_soft_limit_frees_the_thread_of_sync_to_async_in_a_function_that_runs_its_own_loop(tmp_path: Path) -> None:
    """In Celery 5.7 the call goes on, and every later `sync_to_async` of that process waits for it."""
    with started(tmp_path, "prefork") as project:
        process = project.call("pid")
        with suppress(SoftTimeLimitExceeded):  # whether the coroutine can catch it depends on asyncio.run
            project.call("on_thread_of_own_loop", "own", soft_time_limit=LIMIT_S)
        assert project.lines("own") == [str(process), "unwound"]
        assert project.call("pid") == process


@pytest.mark.parametrize(
    ("pool", "limit"),
    [
        ("mixed", "time_limit"),
        ("mixed", "soft_time_limit"),
        *(
            proof(pool, limit)
            for pool in ("prefork", "threads", "gevent")
            for limit in ("time_limit", "soft_time_limit")
        ),
    ],
)
def test_a_blocked_call_on_another_thread_ends_with_its_process(tmp_path: Path, pool: str, limit: str) -> None:
    with started(tmp_path, pool, slots=2) as project:
        neighbour = project.send("hold", "neighbour")
        eventually(lambda: project.lines("neighbour"))
        stopped = project.send("on_thread", "blocked", "sync_to_async", "blocks", **{limit: LIMIT_S})
        if limit == "time_limit":
            eventually(lambda: "exceeded its hard time limit" in project.worker.output())
        else:
            assert stopped.get(WAIT_S) == "soft limit"
        (tmp_path / "neighbour.go").touch()
        assert neighbour.get(WAIT_S) == 1
        eventually(lambda: not is_alive(int(project.lines("blocked")[0])))
        assert is_alive(project.call("pid"))
        if limit == "time_limit":
            with pytest.raises(TimeLimitExceeded):
                stopped.get(WAIT_S)


_SAMPLE = {("mixed", "keep_loop"), ("prefork", "set_loop"), ("threads", "keep_loop"), ("solo", "await_loop")}


@pytest.mark.parametrize(
    ("pool", "receiver"),
    [
        (pool, receiver) if (pool, receiver) in _SAMPLE else proof(pool, receiver)
        for pool in ("mixed", "prefork", "threads", "asyncio", "solo", *GREEN)
        for receiver in ("keep_loop", "set_loop", "await_loop")
    ],
)
def test_start_up_and_shutdown_code_shares_the_loop_of_tasks(tmp_path: Path, pool: str, receiver: str) -> None:
    with started(tmp_path, pool, slots=2, start_up=receiver) as project:
        results = [project.send("is_on_loop_of_start_up", 0.05) for _ in range(4)]
        assert [result.get(WAIT_S) for result in results] == [True] * 4
        assert project.call("is_on_loop_of_start_up", WAIT_S, soft_time_limit=LIMIT_S) == "soft limit"
        assert project.call("WrapsRun", "acme") == ["acme"] * 3
        assert project.worker.stop() == 0
        is_on_thread = pool in ("threads", "asyncio", *GREEN)
        assert ("WrapsRun has a plain __call__" in project.worker.output()) == is_on_thread
        assert set(project.lines("shutdown")) == {"True"}


@pytest.mark.proof
def test_a_solo_worker_replaces_its_process_when_a_soft_limit_leaves_a_blocked_thread(tmp_path: Path) -> None:
    with started(tmp_path, "solo") as project:
        assert project.call("on_thread", "blocked", "sync_to_async", "blocks", soft_time_limit=LIMIT_S) == "soft limit"
        assert project.call("pid") != int(project.lines("blocked")[0])
