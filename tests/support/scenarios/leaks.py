"""Clients do not leak keys, queues, connections or memory."""

from __future__ import annotations

import json
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

import redis

from support.processes import Process
from support.scenarios.inspectors import RedisInspector
from support.scenarios.rabbit import RabbitInspector
from support.scenarios.stage import Stage
from support.waiting import SCALE, eventually

_MARKER_S = 20.0
"""Longer than a publisher's marker lives."""
_FIXED_KEY_PREFIXES = (
    "_kombu.binding",
    "celeriac:1:kv:scope:",
    "celeriac:1:kv:identity:",
    "celeriac:1:kv:stats:",
    "celeriac:1:queues",
    "celeriac:1:leases",
    "celeriac:1:owner:",
    "celeriac:1:janitor",
    "celeriac:1:swept",
    "celeriac:1:resting",
    "celeriac:1:grace",
    "celeriac:1:kv:workers:",
)
"""Keys whose number does not grow with the calls."""


def server_of(stage: Stage) -> redis.Redis:
    """Return a direct connection to the stage's Redis."""
    assert isinstance(stage.inspector, RedisInspector)
    return stage.inspector.server.client()


CALLER = """
import json, os, resource, sys, threading, jobs
calls, kept = int(sys.argv[1]), sys.argv[2] == "kept"
task = jobs.add if kept else jobs.noop

def call(count):
    for _ in range(count // 1000):
        with jobs.app.batch():
            for _ in range(900):
                task.delay(1, 1) if kept else task.delay()
        for _ in range(100):
            task.delay(1, 1) if kept else task.delay()

def state():
    with open("/proc/self/statm") as file:
        rss_kib = int(file.read().split()[1]) * resource.getpagesize() // 1024
    return {"rss_kib": rss_kib, "threads": threading.active_count(), "files": len(os.listdir("/proc/self/fd"))}

call(10_000)
print(json.dumps(state()), flush=True)
sys.stdin.readline()
call(calls)
print(json.dumps(state()), flush=True)
sys.stdin.readline()
"""


def calls_that_nobody_waits_for_leave_nothing(stage: Stage, *, calls: int, kept: bool, growth_kib_max: int) -> None:
    """Send many tasks from one process without reading their results.

    The client's connections, subscriptions, memory and threads do not grow. Every per-task key has a TTL, and none
    remains if results are ignored.
    """
    with closing(server_of(stage)) as server:
        stage.start("-c", "2")
        with subprocess.Popen(
            [sys.executable, "-c", CALLER, str(calls), "kept" if kept else "ignored"],
            cwd=stage.folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as client:
            assert client.stdin is not None
            assert client.stdout is not None
            before: dict[str, Any] = json.loads(client.stdout.readline())
            attached = _attached(server)
            client.stdin.write("\n")
            client.stdin.flush()
            after: dict[str, Any] = json.loads(client.stdout.readline())
            assert _attached(server) == attached
            client.stdin.write("\n")
        assert after["threads"] == before["threads"]
        assert after["files"] == before["files"]
        assert after["rss_kib"] - before["rss_kib"] < growth_kib_max, (before, after)
        eventually(lambda: stage.waiting() == 0, calls / 500 + 30)
        if not kept:
            eventually(lambda: not _task_keys(server), _MARKER_S, what="no key of a call is left")
        left = _task_keys(server)
        with server.pipeline(transaction=False) as look:
            for key in left:
                look.ttl(key)
            lives = look.execute()
        for_ever = [key for key, life in zip(left, lives, strict=True) if life == -1]
        assert not for_ever, for_ever[:10]


def _task_keys(server: redis.Redis) -> list[str]:
    """Return the per-task keys."""
    return [
        key.decode() for key in server.scan_iter("*", count=1000) if not key.decode().startswith(_FIXED_KEY_PREFIXES)
    ]


def calls_leave_nothing_on_rabbitmq(stage: Stage, *, calls: int, kept: bool, growth_kib_max: int) -> None:
    """Send many tasks from one process without reading their results.

    The client's connections, channels, memory and threads do not grow, and its queues are deleted when it exits.
    """
    inspector = stage.inspector
    assert isinstance(inspector, RabbitInspector)
    stage.start("-c", "2")
    eventually(lambda: inspector.channels()[0] > 0, 10)
    before_it = inspector.names_left()
    with subprocess.Popen(
        [sys.executable, "-c", CALLER, str(calls), "kept" if kept else "ignored"],
        cwd=stage.folder,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as client:
        assert client.stdin is not None
        assert client.stdout is not None
        before: dict[str, Any] = json.loads(client.stdout.readline())
        queues, channels = inspector.names_left(), _steady(inspector.channels, 0.5)
        client.stdin.write("\n")
        client.stdin.flush()
        after: dict[str, Any] = json.loads(client.stdout.readline())
        assert _steady(inspector.channels, 0.5) == channels
        assert inspector.names_left() == queues
        client.stdin.write("\n")
    print(f"{calls} calls: {before}, then {after}")
    assert after["threads"] == before["threads"]
    assert after["files"] == before["files"]
    assert after["rss_kib"] - before["rss_kib"] < growth_kib_max, (before, after)
    eventually(lambda: stage.waiting() == 0, calls / 500 + 60)
    assert inspector.names_left() == before_it


def _steady(look: Callable[[], tuple[int, int]], interval_s: float) -> tuple[int, int]:
    """Poll the connection and channel counts until they are stable, and return them."""
    seen: list[tuple[int, int]] = []

    def is_steady() -> bool:
        threading.Event().wait(interval_s)
        seen.append(look())
        return len(seen) >= 8 and len(set(seen[-8:])) == 1

    eventually(is_steady, 20)
    return seen[-1]


def _attached(server: redis.Redis) -> tuple[int, int]:
    """Return the numbers of connections and of pub/sub subscriptions."""

    def look() -> tuple[int, int]:
        return len(server.client_list()), len(server.pubsub_channels("*")) + int(server.pubsub_numpat())

    return _steady(look, 0.05)


def requesters_that_die_leave_nothing(stage: Stage, *, askers: int, within_s: float, chance: random.Random) -> None:
    """Kill `inspect` commands while they run. The server's keys and binding sets return to their earlier state."""
    worker = stage.start("-c", "1")
    with closing(server_of(stage)) as server:
        assert stage.command_json("inspect", "ping")
        before = _key_sizes(server)
        running: list[Process] = []
        for number in range(askers):
            running.append(stage.start_command("inspect", "--timeout", "5", "stats", "-d", "nobody"))
            if len(running) >= 8 or number == askers - 1:
                # Some are killed before they send the request, most while they wait for the reply.
                threading.Event().wait(chance.uniform(0.2, 0.9))
                for process in running:
                    process.kill()
                    process.wait()
                running.clear()
        deadline = time.monotonic() + within_s * SCALE
        while (after := _key_sizes(server)) != before and time.monotonic() < deadline:
            threading.Event().wait(0.2)
        assert after == before, (before, after)
        assert worker.process.poll() is None


def _key_sizes(server: redis.Redis) -> dict[str, int]:
    """Map each key to its cardinality if it is a set, and otherwise to 1."""
    # An idle worker writes and deletes the last three by itself.
    transient = ("celeriac:1:sent:", "celeriac:1:swept", "celeriac:1:janitor", "celeriac:1:resting")
    sizes: dict[str, int] = {}
    for key in server.scan_iter("*", count=1000):
        name = key.decode()
        if not name.startswith(transient):
            sizes[name] = server.scard(key) if server.type(key) == b"set" else 1
    return sizes
