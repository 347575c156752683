"""An empty task on one slot with the fastest settings, beside the defaults, Celery, a bare loop and an earlier commit.

The systems take turns, and each figure is the median of the rounds. CPU time is that of the sender or of the worker,
without the server's. Memory is the worker's proportional share after its first tasks. Linux only.
"""

from __future__ import annotations

import argparse
import compileall
import os
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench import ROOT
from bench.machine import describe_machine
from bench.ordinary.measure import System, extract
from bench.peers import peers_python
from bench.processes import cpu_s, pss_mb
from bench.rabbit_server import rabbit_server
from bench.redis_server import redis_server
from celeriac import Celeriac

BATCH = 500
TRIPS = 300
_CELERY_SHARE = 0.1
_APP = "-A bench.ordinary.on_best worker -c 1 --without-gossip --without-mingle"
_QUIET_S = 0.1
_QUIET_SHARE = 0.2
"""A server that uses less than this share of a core has stored what was sent."""
_QUIET_WAITS_MAX = 100
_BASELINES = {"solo": "baseline solo", "prefork": "baseline prefork", "single process": "baseline single process"}
_COMPARISONS = (
    ("defaults", "Celery"),
    ("single process", "Celery"),
    ("single process", "bare loop"),
    *_BASELINES.items(),
)


class Setup(NamedTuple):
    """How a system is started."""

    worker: str
    source: Path | None = ROOT
    variant: str = "best"
    library: str = "best"


class Costs(NamedTuple):
    """The microseconds for one task."""

    send_cpu: float
    batch_cpu: float
    run_cpu: float
    run_clock: float
    trip_clock: float


def parse() -> argparse.Namespace:
    """Return the command line's options."""
    parser = argparse.ArgumentParser(prog="python -m bench.best_settings", description=__doc__)
    parser.add_argument("broker", choices=("redis", "rabbitmq"))
    parser.add_argument("--baseline", help="a commit to compare with")
    parser.add_argument("--celery", metavar="PYTHON", help="an interpreter with Celery; default: install the peers")
    parser.add_argument("--only", action="append", metavar="WORD", help="the systems with this word in their name")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=20_000, help="the length of a backlog")
    return parser.parse_args()


def start_systems(options: argparse.Namespace, stack: ExitStack, folder: Path) -> dict[str, System]:
    """Start the chosen systems, and wait until they run tasks."""
    setups = {
        "defaults": Setup(f"-m celeriac {_APP}", variant="defaults"),
        "prefork": Setup(f"-m celeriac {_APP} -P prefork"),
        "solo": Setup(f"-m celeriac {_APP} -P solo"),
        "single process": Setup(f"-m celeriac {_APP} --single-process"),
        "Celery": Setup(f"-m celery {_APP} -P solo", source=None, variant="celery"),
        "bare loop": Setup("-m bench.ordinary.on_bare", library="bare"),
    }
    if options.baseline:
        source = extract(options.baseline, folder)
        compileall.compile_dir(source / "src", quiet=1)  # compiling would add to a worker's memory
        setups |= {baseline: setups[name]._replace(source=source) for name, baseline in _BASELINES.items()}
    compileall.compile_dir(ROOT / "src", quiet=1)
    store = stack.enter_context(rabbit_server(folder)) if options.broker == "rabbitmq" else "redis"
    systems = {}
    for name, setup in setups.items():
        if options.only and set(options.only).isdisjoint(name.split()):
            continue
        python = sys.executable if setup.source else str(Path(options.celery or peers_python()).absolute())
        home = folder / name.replace(" ", "-")
        variables = {"BENCH_VARIANT": setup.variant}
        systems[name] = System(stack, home, setup.library, python, setup.source, store, [setup.worker], variables)
        systems[name].warm_up(["empty"])
    return systems


def wait_for_servers(system: System) -> None:
    """Wait until the servers have caught up with a sender that does not wait for confirms."""
    for _ in range(_QUIET_WAITS_MAX):
        before_s = sum(map(cpu_s, system.servers))
        time.sleep(_QUIET_S)
        if sum(map(cpu_s, system.servers)) - before_s < _QUIET_SHARE * _QUIET_S:
            return


def sender_cpu_s(system: System, call: str, times: int, *arguments: int) -> float:
    """Return the client's CPU time for one call."""
    before_s = cpu_s(system.client.pid)
    system.call(call, times, *arguments)
    return (cpu_s(system.client.pid) - before_s) / times


def measure(system: System, tasks: int) -> Costs:
    """Send a backlog of about this many tasks, run it, and make round trips."""
    batches = max(1, int(tasks if system.source else tasks * _CELERY_SHARE) // BATCH - 1)
    count = (batches + 1) * BATCH
    goal = system.counter.total() + count
    pids = system.worker_pids()
    with system.paused():
        send_s = sender_cpu_s(system, "empty", BATCH)
        batch_s = sender_cpu_s(system, "batch", batches, BATCH) / BATCH
        wait_for_servers(system)
        before_s = sum(map(cpu_s, pids))
        began_at = time.perf_counter()
    system.wait_for(goal)
    run_s = (time.perf_counter() - began_at) / count
    wait_for_servers(system)
    run_cpu_s = (sum(map(cpu_s, pids)) - before_s) / count
    trip_s = statistics.median(system.call("trip", TRIPS))
    return Costs(*(seconds * 1e6 for seconds in (send_s, batch_s, run_cpu_s, run_s, trip_s)))


def report(costs: dict[str, Costs], memory_mb: dict[str, float]) -> None:
    """Print the figures of all systems as a table."""
    print("| | Send, CPU µs | In batches | Run, CPU µs | Run, µs | Round trip, µs | MB | Million runs a minute |")
    print("|---" + "|---:" * 7 + "|")
    for name, cost in costs.items():
        cells = " | ".join(f"{value:,.1f}" for value in (*cost, memory_mb[name]))
        print(f"| {name} | {cells} | {60 / cost.run_clock:.2f} |")


def report_ratios(costs: dict[str, Costs], memory_mb: dict[str, float]) -> None:
    """Print how Celeriac compares with the other systems, which depends less on the machine than the figures do."""
    for name, other in _COMPARISONS:
        if name in costs and other in costs:
            gain = Costs(*(theirs / ours for theirs, ours in zip(costs[other], costs[name], strict=True)))
            print(
                f"{name} beside {other}: runs {gain.run_clock:.2f} times as fast ({gain.run_cpu:.2f} by CPU time), "
                f"round trips {gain.trip_clock:.2f} times; {memory_mb[name] / memory_mb[other]:.2f} of the memory"
            )


def report_waiting_bytes(folder: Path, tasks: int) -> None:
    """Print the size of a waiting task on Redis."""
    with redis_server(folder) as server:
        for depth in (0, 1):
            server.flush()
            server.call(b"CONFIG SET list-compress-depth %d\r\n" % depth)
            with Celeriac(broker=server.url, backend=server.url) as app, app.batch():
                for _ in range(tasks):
                    app.send_task("empty")
            task_bytes = int(server.call(b"MEMORY USAGE celery SAMPLES 0\r\n")[1:]) / tasks
            print(f"list-compress-depth {depth}: {task_bytes:,.0f} bytes for a waiting task")


def main() -> None:
    """Run the benchmark."""
    options = parse()
    print(f"{options.broker} on {describe_machine()}. The load average is {os.getloadavg()[0]:.1f}.", flush=True)

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="celeriac-bench-")))
        systems = start_systems(options, stack, folder)
        memory_mb = {name: sum(map(pss_mb, system.worker_pids())) for name, system in systems.items()}
        rounds: dict[str, list[Costs]] = {name: [] for name in systems}
        for _ in range(options.rounds):
            for name, system in systems.items():
                rounds[name].append(measure(system, options.tasks))
        medians = {name: Costs(*map(statistics.median, zip(*costs, strict=True))) for name, costs in rounds.items()}
        report(medians, memory_mb)
        report_ratios(medians, memory_mb)
        if options.broker == "redis":
            report_waiting_bytes(folder, options.tasks)


if __name__ == "__main__":
    main()
