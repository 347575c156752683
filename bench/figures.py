"""The figures: each function takes one of them once; `run.py` repeats and takes medians."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from bench.processes import cpu_s, pss_mb, rss_mb, tree
from bench.stamp import Stamp
from bench.systems import ROOT, BenchError, System

Values = dict[str, float]
START_S = 30.0
_THREADS = 10
SETTLE_S = 1.0
"""How long an idle worker is left alone before its memory is read."""


@dataclass(frozen=True)
class Sizes:
    """How many tasks a figure takes: many for a long look, few for a quick one."""

    ours: int
    peers: int

    def of(self, system: System) -> int:
        return self.ours if system.is_ours else self.peers


def drain(system: System, sizes: Sizes, kind: str, *options: str) -> Values:
    """A worker on a prefilled queue: rate between the first and the last body, CPU per task of each process."""
    n = sizes.of(system)
    system.reset()
    system.client(f"fill_{kind}", n)
    stamp = Stamp(system.stamp_path)
    stamp.reset()
    with system.worker(*options, kind=kind) as process:
        # The CPU of the middle: past starting up, before running dry.
        system.wait_for(stamp, n // 10, process, START_S)
        began, pids = stamp.count(), tree(process.pid)
        server = [] if system.server_pid is None else [system.server_pid]
        before = {pid: cpu_s(pid) for pid in (*pids, *server)}
        system.wait_for(stamp, n * 9 // 10, process, n / 100)
        ended = stamp.count()
        spent = {pid: cpu_s(pid) - began_s for pid, began_s in before.items()}
        system.wait_for(stamp, n, process, n / 100)
        count, first, last, child = stamp.read()
    per_task = {pid: seconds / (ended - began) * 1e6 for pid, seconds in spent.items()}
    others = [pid for pid in pids if pid not in {process.pid, child}]
    return {
        "tasks_per_s": (count - 1) / (last - first),
        "main_cpu_us": per_task[process.pid],
        "child_cpu_us": per_task.get(child, 0.0),
        "node_cpu_us": sum(per_task[pid] for pid in others),
        **({"server_cpu_us": sum(per_task[pid] for pid in server)} if server else {}),
    }


def drain_ignored(system: System, sizes: Sizes) -> Values:
    """No results."""
    return drain(system, sizes, "ignored")


def drain_stored(system: System, sizes: Sizes) -> Values:
    """Results stored."""
    return drain(system, sizes, "stored")


def drain_with_receivers(system: System, sizes: Sizes) -> Values:
    """No results, without and with receivers of `task_prerun` and `task_postrun` that do nothing.

    If BENCH_BASELINE names the `src` folder of another revision, both rates are given as a percentage of that one's.
    Otherwise the rate without receivers is the 100 percent.
    """

    def rate(**variables: str) -> float:
        changed = replace(system, environment={**system.environment, **variables})
        return drain(changed, sizes, "ignored")["tasks_per_s"]

    plain, received = rate(), rate(BENCH_RECEIVERS="1")
    baseline = os.environ.get("BENCH_BASELINE")
    whole = rate(PYTHONPATH=os.pathsep.join([str(ROOT), baseline])) if baseline else plain
    return {
        "tasks_per_s": plain,
        "with_receivers_per_s": received,
        "no_receiver_percent": 100 * plain / whole,
        "with_receivers_percent": 100 * received / whole,
    }


def drain_threads(system: System, sizes: Sizes) -> Values:
    """No results, on threads."""
    return drain(system, sizes, "ignored", "-P", "threads", "-c", str(_THREADS))


def drain_greenlets(system: System, sizes: Sizes) -> Values:
    """No results, in a thousand greenlets."""
    # Celery patches for the first -P on its command line, so a second one would leave it unpatched.
    words = tuple("gevent" if word == "prefork" else word for word in system.worker_arguments)
    return drain(replace(system, worker_arguments=words), sizes, "ignored", "-P", "gevent", "-c", "1000")


def drain_coroutines(system: System, sizes: Sizes) -> Values:
    """Coroutines, no results, on one loop."""
    return drain(system, sizes, "coroutine", "-P", "asyncio")


def awaits(system: System, sizes: Sizes) -> Values:
    """Waits of one second, as many at once as there are: from the first send to the end of the last."""
    n = sizes.of(system)
    system.reset()
    system.client("fill_coroutine", 1)
    stamp = Stamp(system.stamp_path)
    stamp.reset()
    with system.worker("-P", "asyncio", "--async-slots", str(n)) as process:
        system.wait_for(stamp, 1, process, START_S)
        (child,) = [stamp.read()[3]]
        pids = tree(process.pid)
        before = sum(cpu_s(pid) for pid in pids)
        began = system.client("naps", n)["began"]
        system.wait_for(stamp, 1 + n, process, START_S + n / 100)
        ended = stamp.read()[2]
        cpu_us = (sum(cpu_s(pid) for pid in pids) - before) / n * 1e6
        return {"seconds": ended - began, "worker_cpu_us": cpu_us, "child_rss_mb": rss_mb(child)}


def asend(system: System, sizes: Sizes) -> Values:
    """`await adelay()` from 200 coroutines at once, no worker running."""
    return _client(system, sizes, "asend")


def groups(system: System, sizes: Sizes) -> Values:
    """Groups of a thousand tasks, built and sent, no worker running."""
    return _client(system, sizes, "groups")


def _client(system: System, sizes: Sizes, command: str) -> Values:
    system.reset()
    took = system.client(command, sizes.of(system))
    return {"tasks_per_s": took["tasks"] / took["seconds"], "cpu_us": took["cpu_s"] / took["tasks"] * 1e6}


def group(system: System, sizes: Sizes) -> Values:
    """One wide group, no worker running."""
    system.reset()
    return system.client("group", sizes.of(system))


def chord(system: System, sizes: Sizes) -> Values:
    """A wide chord of tasks that do nothing, to the result of its body."""
    return _ended(system, sizes, "chord")


def chain(system: System, sizes: Sizes) -> Values:
    """A long chain of tasks that do nothing, to its result."""
    return _ended(system, sizes, "chain")


def _ended(system: System, sizes: Sizes, command: str) -> Values:
    n = sizes.of(system)
    system.reset()
    with system.worker() as process:
        system.client("roundtrip", 1)  # all its processes are there
        pids = tree(process.pid)
        before = sum(cpu_s(pid) for pid in pids)
        took = system.client(command, n)
        return {**took, "worker_cpu_us": (sum(cpu_s(pid) for pid in pids) - before) / n * 1e6}


def send(system: System, sizes: Sizes) -> Values:
    """`delay()` one by one, no worker running."""
    return _client(system, sizes, "send")


def batch(system: System, sizes: Sizes) -> Values:
    """`delay()` in `app.batch()`; Celery has no such thing and sends one by one."""
    return _client(system, sizes, "batch")


def roundtrip(system: System, sizes: Sizes) -> Values:
    """`delay().get()` on an idle worker."""
    system.reset()
    with system.worker():
        return system.client("roundtrip", sizes.of(system))


def spawn(system: System, _sizes: Sizes) -> Values:
    """From starting the worker to the first task's body."""
    system.reset()
    system.client("fill_ignored", 1)
    stamp = Stamp(system.stamp_path)
    stamp.reset()
    began = time.monotonic()
    with system.worker(kind="ignored") as process:
        system.wait_for(stamp, 1, process, START_S)
    return {"ms": (stamp.read()[1] - began) * 1e3}


def memory(system: System, _sizes: Sizes) -> Values:
    """Shared memory counted once: an idle worker with one child that has run a task."""
    system.reset()
    system.client("fill_ignored", 1)
    stamp = Stamp(system.stamp_path)
    stamp.reset()
    with system.worker() as process:
        system.wait_for(stamp, 1, process, START_S)
        time.sleep(SETTLE_S)
        pids = tree(process.pid)
        return {"pss_mb": sum(pss_mb(pid) for pid in pids), "processes": len(pids)}


def delayed(system: System, sizes: Sizes) -> Values:
    """A worker beside tasks due next week: memory and start-up against an empty store, and whether it runs any."""
    n = sizes.of(system)
    empty_ms, empty_mb, _ = _start_and_settle(system, 0)
    full_ms, full_mb, ran = _start_and_settle(system, n)
    # What Celery's workers hold has left the queue; there it cannot be counted from outside.
    left = {"left_store": n - system.delayed()} if system.is_ours else {}
    return {
        "tasks": n,
        "rss_growth_mb": full_mb - empty_mb,
        "start_ms": full_ms,
        "start_empty_ms": empty_ms,
        "left_early": ran - 1,
        **left,
    }


def _start_and_settle(system: System, n: int) -> tuple[float, float, int]:
    system.reset()
    if n:
        system.client("fill_eta", n)
    system.client("fill_ignored", 1)
    stamp = Stamp(system.stamp_path)
    stamp.reset()
    began = time.monotonic()
    with system.worker() as process:
        # Celery takes every delayed task into its memory before it comes to the one that is due.
        system.wait_for(stamp, 1, process, START_S + n / 500)
        started_ms = (stamp.read()[1] - began) * 1e3
        time.sleep(3.0)
        memory_mb = sum(rss_mb(pid) for pid in tree(process.pid))
    return started_ms, memory_mb, stamp.count()


_CROWDS = 5
_WATCHED_S = 20.0


def idle_crowd(system: System, sizes: Sizes) -> Values:
    """Many idle workers on one server, with all the connections that each has: what they cost it."""
    if system.server_pid is None:
        raise BenchError("a file has no server")
    system.reset()
    each = sizes.of(system) // _CROWDS
    crowds = [
        subprocess.Popen(
            [system.python, "-m", "bench.crowd", str(each)],
            cwd=system.folder,
            env=system.env(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for _ in range(_CROWDS)
    ]
    try:
        for crowd in crowds:
            assert crowd.stdout is not None
            if crowd.stdout.readline() != "ready\n":
                raise BenchError("a crowd of idle workers did not start")
        time.sleep(SETTLE_S * 5)
        before = cpu_s(system.server_pid)
        time.sleep(_WATCHED_S)
        return {
            "server_percent": (cpu_s(system.server_pid) - before) / _WATCHED_S * 100,
            "workers": each * _CROWDS,
        }
    finally:
        for crowd in crowds:
            crowd.kill()
            crowd.wait()


LOADED = {
    "celeriac": "from celeriac import Celeriac",
    "celery": "from celery import Celery",
    "dramatiq": "import dramatiq",
    "taskiq": "import taskiq",
    "saq": "import saq",
}
"""What makes a package load itself: some load nothing before they are asked for something."""
_OTHERS = dict.fromkeys(("dramatiq", "taskiq", "saq"), "not compared here")


def import_time(system: System, _sizes: Sizes) -> Values:
    """Importing what an app is made of, inside a fresh process."""
    code = f"import time; t = time.perf_counter(); {LOADED[system.package]}; print(time.perf_counter() - t)"
    done = subprocess.run(
        [system.python, "-c", code], env=system.env(), capture_output=True, text=True, timeout=60, check=True
    )
    return {"ms": float(done.stdout) * 1e3}


def help_time(system: System, _sizes: Sizes) -> Values:
    """`celeriac --help`, the whole process."""
    began = time.perf_counter()
    subprocess.run(
        [system.python, "-m", system.package, "--help"],
        env=system.env(),
        cwd=ROOT,
        capture_output=True,
        timeout=60,
        check=True,
    )
    return {"ms": (time.perf_counter() - began) * 1e3}


_SANDBOX_TESTS = """
import pytest
from celeriac import Celeriac, chain

app = Celeriac("shop")

@app.task
def add(x, y):
    return x + y

@pytest.fixture
def celery_sandbox_app():
    return app

@pytest.mark.parametrize("n", range({count}))
def test_one(celery_sandbox, n):
    result = chain(add.s(n, 1), add.s(1)).apply_async(countdown=3600)
    celery_sandbox.advance("2 hours")
    assert result.get() == n + 2
"""


def sandbox_tests(system: System, sizes: Sizes) -> Values:
    """A whole pytest run of tests that each run a delayed chain in a sandbox."""
    file = system.folder / "test_sandbox.py"
    file.write_text(_SANDBOX_TESTS.format(count=sizes.of(system)))
    began = time.perf_counter()
    command = [system.python, "-m", "pytest", "-q", file.name]
    subprocess.run(command, env=system.env(), cwd=system.folder, capture_output=True, timeout=300, check=True)
    return {"seconds": time.perf_counter() - began}


@dataclass(frozen=True)
class Figure:
    """One row of the table."""

    name: str
    take: Callable[[System, Sizes], Values]
    full: Sizes
    quick: Sizes
    goals: tuple[tuple[str, str, float], ...]
    """(value, `<` or `>`, goal) for Celeriac. Goals are only reported: absolute figures depend on the machine."""
    repeat: int = 5
    redis_goals: tuple[tuple[str, str, float], ...] | None = None
    """The goals on Redis, where they differ."""
    classic_goals: tuple[tuple[str, str, float], ...] = ()
    """The goals on classic queues of RabbitMQ."""
    quorum_goals: tuple[tuple[str, str, float], ...] = ()
    """The goals on quorum queues of RabbitMQ."""
    lacks: Mapping[str, str] = field(default_factory=dict)
    """By peer, what it would need for it and does not have."""


FIGURES = (
    Figure(
        "worker, results ignored",
        drain_ignored,
        Sizes(100_000, 8_000),
        Sizes(20_000, 2_000),
        (("tasks_per_s", ">", 25_000), ("node_cpu_us", "<", 15)),
        redis_goals=(("tasks_per_s", ">", 35_000), ("node_cpu_us", "<", 15)),
        classic_goals=(("tasks_per_s", ">", 25_000), ("node_cpu_us", "<", 15)),
        quorum_goals=(("tasks_per_s", ">", 40_000), ("node_cpu_us", "<", 15)),
    ),
    Figure(
        "worker, results stored",
        drain_stored,
        Sizes(100_000, 8_000),
        Sizes(20_000, 2_000),
        (("tasks_per_s", ">", 20_000),),
        redis_goals=(("tasks_per_s", ">", 30_000),),
    ),
    Figure(
        "worker, signals: no receiver; prerun and postrun",
        drain_with_receivers,
        Sizes(40_000, 0),
        Sizes(10_000, 0),
        (("no_receiver_percent", ">", 90), ("with_receivers_percent", ">", 80)),
        lacks={"celery": "a row for signals", **_OTHERS},
    ),
    Figure(
        "worker, threads, results ignored",
        drain_threads,
        Sizes(100_000, 8_000),
        Sizes(20_000, 2_000),
        (("tasks_per_s", ">", 15_000),),
        lacks=_OTHERS,
    ),
    Figure(
        "worker, gevent, results ignored",
        drain_greenlets,
        Sizes(60_000, 4_000),
        Sizes(10_000, 1_000),
        (("tasks_per_s", ">", 10_000),),
        lacks=_OTHERS,
    ),
    Figure(
        "worker, asyncio, results ignored",
        drain_coroutines,
        Sizes(100_000, 0),
        Sizes(20_000, 0),
        (("tasks_per_s", ">", 15_000),),
        lacks={"celery": "coroutine tasks", **_OTHERS},
    ),
    Figure(
        "10,000 waits of a second at once",
        awaits,
        Sizes(10_000, 0),
        Sizes(2_000, 0),
        (("seconds", "<", 15),),
        repeat=3,
        lacks={"celery": "coroutine tasks", **_OTHERS},
    ),
    Figure(
        "delay() one by one",
        send,
        Sizes(30_000, 5_000),
        Sizes(5_000, 1_000),
        (("tasks_per_s", ">", 15_000),),
        redis_goals=(("tasks_per_s", ">", 18_000),),
    ),
    Figure(
        "app.batch()",
        batch,
        Sizes(100_000, 5_000),
        Sizes(20_000, 1_000),
        (("tasks_per_s", ">", 60_000),),
        redis_goals=(("tasks_per_s", ">", 100_000),),
        classic_goals=(("tasks_per_s", ">", 10_000),),
    ),
    Figure(
        "await adelay(), 200 senders",
        asend,
        Sizes(40_000, 0),
        Sizes(10_000, 0),
        (("tasks_per_s", ">", 15_000),),
        lacks={"celery": "sending from a loop", **_OTHERS},
    ),
    Figure(
        "groups of 1,000, sent",
        groups,
        Sizes(50_000, 5_000),
        Sizes(5_000, 1_000),
        (),
        lacks=_OTHERS,
    ),
    Figure(
        "a group of 100,000, sent",
        group,
        Sizes(100_000, 10_000),
        Sizes(5_000, 1_000),
        (),
        repeat=3,
        redis_goals=(("seconds", "<", 3),),
        lacks=_OTHERS,
    ),
    Figure(
        "a chord of 10,000, ended",
        chord,
        Sizes(10_000, 10_000),
        Sizes(1_000, 1_000),
        (),
        repeat=3,
        lacks=_OTHERS,
    ),
    Figure(
        "a chain of 1,000, ended",
        chain,
        Sizes(1_000, 1_000),
        Sizes(100, 100),
        (("seconds", "<", 1),),
        repeat=3,
        lacks=_OTHERS,
    ),
    Figure(
        "idle round trip",
        roundtrip,
        Sizes(2_000, 1_000),
        Sizes(300, 200),
        (("p50_ms", "<", 0.5), ("p99_ms", "<", 3.0)),
        redis_goals=(("p50_ms", "<", 0.45), ("p99_ms", "<", 3.0)),
        classic_goals=(("p50_ms", "<", 0.55),),
    ),
    Figure("spawn to first body", spawn, Sizes(1, 1), Sizes(1, 1), (("ms", "<", 250),)),
    Figure("idle memory, one child", memory, Sizes(1, 1), Sizes(1, 1), (("pss_mb", "<", 45),)),
    Figure(
        "tasks due next week",
        delayed,
        Sizes(1_000_000, 20_000),
        Sizes(20_000, 2_000),
        (("rss_growth_mb", "<", 5), ("left_early", "<", 1), ("left_store", "<", 1)),
        repeat=1,
        lacks={"taskiq": "delays without a scheduler of its own"},
    ),
    Figure(
        "500 idle workers",
        idle_crowd,
        Sizes(500, 0),
        Sizes(100, 0),
        (),
        repeat=1,
        lacks={"celery": "not compared here", **_OTHERS},
    ),
    Figure(
        "500 tests with a sandbox",
        sandbox_tests,
        Sizes(500, 0),
        Sizes(50, 0),
        (),
        repeat=1,
        lacks={"celery": "a sandbox", **_OTHERS},
    ),
    Figure("import", import_time, Sizes(1, 1), Sizes(1, 1), (("ms", "<", 60),)),
    Figure("--help", help_time, Sizes(1, 1), Sizes(1, 1), (("ms", "<", 150),)),
)
