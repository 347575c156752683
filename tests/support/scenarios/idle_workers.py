"""The load that idle workers put on their server."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from support.paths import ROOT
from support.servers.rabbit import Vhost
from support.servers.redis import RedisServer
from support.waiting import eventually

_WORKERS_PER_PROCESS = 100
"""The number of idle workers in one process."""
_SETTLE_S = 5.0
"""The time for startup traffic to end."""


@contextmanager
def idle_workers(url: str, count: int, *options: str) -> Iterator[None]:
    """Run `count` idle workers, and yield when their startup traffic has ended. `options` go to `bench.crowd`."""
    with ExitStack() as stack:
        crowds: list[subprocess.Popen[str]] = []
        for first in range(0, count, _WORKERS_PER_PROCESS):
            crowd = subprocess.Popen(
                [sys.executable, "-m", "bench.crowd", str(min(_WORKERS_PER_PROCESS, count - first)), *options],
                cwd=ROOT,
                env={**os.environ, "BENCH_STORE": url, "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")])},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.callback(crowd.communicate)
            stack.callback(crowd.kill)
            crowds.append(crowd)
        for crowd in crowds:
            assert crowd.stdout is not None
            assert crowd.stdout.readline() == "ready\n"
        threading.Event().wait(_SETTLE_S)
        yield


class Cost(NamedTuple):
    """The server load of all idle workers together."""

    asks_per_s: float
    """Client requests, each of which wakes the server."""
    cpu: float
    """CPU use, as a fraction of one core."""


def cost_of_idle_workers(server: RedisServer, url: str, *, workers: int, watched_s: float) -> Cost:
    """Measure the load that idle workers put on Redis."""
    with idle_workers(url, workers), server.client() as admin_client:
        before = _read_usage(admin_client)
        threading.Event().wait(watched_s)
        after = _read_usage(admin_client)
    return Cost(*((now - then) / watched_s for now, then in zip(after, before, strict=True)))


def _read_usage(admin_client: Any) -> tuple[float, float]:
    """Return the server's total reads and CPU seconds. Command counts would include calls made by scripts."""
    used = admin_client.info("cpu")
    return admin_client.info("stats")["total_reads_processed"], used["used_cpu_sys"] + used["used_cpu_user"]


def idle_workers_send_almost_nothing(vhost: Vhost, *, workers: int, watched_s: float, each_max_per_s: float) -> None:
    """With events off, an idle worker sends RabbitMQ little more than AMQP heartbeats."""
    with idle_workers(vhost.url(), workers, "--without-heartbeat"):

        def is_calm() -> bool:
            """Return whether the server's statistics, which lag, have caught up with the startup traffic."""
            seen = _received(vhost)
            threading.Event().wait(2.0)
            return seen > 0 and _received(vhost) - seen < workers * 2.0 * each_max_per_s

        eventually(is_calm, 30)
        before = _received(vhost)
        threading.Event().wait(watched_s)
        packets = _received(vhost) - before
    print(f"{workers} idle workers: {packets / watched_s / workers:.2f} packets a second from each")
    assert before > 0, "nobody was there"
    assert packets < workers * watched_s * each_max_per_s


def _received(vhost: Vhost) -> int:
    return sum(int(connection.get("recv_cnt", 0)) for connection in vhost.connections())
