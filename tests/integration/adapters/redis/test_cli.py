"""The command line wherever Redis lives: every verb finds its way, and no password is ever shown."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from support.processes import run_python
from support.servers.redis import HOST, ClusterTrio, RedisServer, Sentinel
from support.servers.tls import Authority
from support.waiting import SCALE
from support.workers import Worker, folder

pytestmark = pytest.mark.slow

__all__ = ["folder"]

SECRET = "S3cr3t-of-nobody"
PLACES = [
    "password",
    # Each place starts some twenty processes.
    *(
        pytest.param(place, marks=pytest.mark.proof)
        for place in ("user", "socket", "tls", "sentinel", "cluster", "two servers")
    ),
]


@pytest.fixture(params=PLACES)
def address(
    request: pytest.FixtureRequest,
    make_redis: Callable[..., RedisServer],
    authority: Authority,
    tmp_path: Path,
) -> Iterator[tuple[str, str]]:
    """Of broker and results."""
    place = request.param
    if place == "user":
        users = {"admin": "on >secret ~* &* +@all", "shop": f"on >{SECRET} ~shop:* &shop:* &shop:/0.celeryev/* +@all"}
        server = make_redis(users=users)
        url = f"redis://shop:{SECRET}@{HOST}:{server.port}/0?global_keyprefix=shop:"
        yield url, url
    elif place == "sentinel":
        master = make_redis(password=SECRET)
        lines = [f"monitor tasks {HOST} {master.port} 1", f"auth-pass tasks {SECRET}"]
        sentinel = Sentinel(tmp_path / "sentinel", lines)
        sentinel.start()
        url = f"sentinel://:{SECRET}@{HOST}:{sentinel.port};sentinel://{HOST}:1/0?master_name=tasks"
        yield url, url
        sentinel.kill()
    elif place == "cluster":
        trio: ClusterTrio = request.getfixturevalue("cluster")
        for node in trio.nodes:
            with node.client() as client:
                client.flushall()
                client.acl_setuser(
                    "shop", enabled=True, passwords=[f"+{SECRET}"], keys="*", channels="*", commands=["+@all"]
                )
        url = trio.url().replace("redis://", f"redis://shop:{SECRET}@")
        yield url, url
    elif place == "two servers":
        one, two = make_redis(password=SECRET), make_redis(password=SECRET)
        yield one.url(), two.url(3)
    else:
        tls = {"tls": authority} if place == "tls" else {}
        server = make_redis(password=SECRET, unix=place == "socket", **tls)
        more = {"ssl_ca_certs": authority.cert} if tls else {}
        url = server.url(2, **more)
        yield url, url


class Commands:
    """Runs verbs as a user does, and looks for the secret in all that they say."""

    def __init__(self, folder: Path, broker: str, backend: str) -> None:
        self.folder = folder
        self.broker = broker
        self.environment = {**os.environ, "CELERIAC_BROKER_URL": broker, "CELERIAC_RESULT_BACKEND": backend}
        self.said = ""

    def ask(self, *words: str) -> str:
        """Ask the node, which answers at once unless the machine is busy. A cluster does not say how many listen: so by
        its name."""
        return self(*words, "-d", "w1@h", "-t", "20")

    def __call__(self, *words: str) -> str:
        done = run_python(
            ["-m", "celeriac", "-A", "jobs", "-b", self.broker, *words],
            cwd=self.folder,
            env=self.environment,
            timeout_s=30 * SCALE,
        )
        self.said += done.stdout + done.stderr
        assert done.returncode == 0, (words, done.stdout, done.stderr)
        return done.stdout

    def json(self, *words: str) -> Any:
        return json.loads(self(*words, "--json"))


@pytest.mark.proof  # the guide to the command line runs these commands too
def test_every_command_works_there_and_shows_no_password(address: tuple[str, str], folder: Path):
    broker, backend = address
    commands = Commands(folder, broker, backend)
    commands("call", "jobs.add", "--args", "[1, 2]")
    commands("call", "jobs.add", "--args", "[1, 2]")
    waiting = commands.json("queues")
    assert "celery" in json.dumps(waiting)
    assert commands("purge", "-f")
    assert "2" not in json.dumps([each for each in commands.json("queues") if each.get("ready")])

    worker = Worker(folder, "-c", "1", "-n", "w1@h", environment=commands.environment)
    try:
        worker.ready()
        assert "pong" in commands.ask("inspect", "ping")
        assert "1 node online" in commands.ask("status")
        assert "jobs.add" in commands.ask("inspect", "registered")
        commands.ask("inspect", "stats")
        commands.ask("inspect", "conf")
        assert commands("call", "jobs.add", "--args", "[2, 3]")
    finally:
        worker.stop()
    commands("report")
    assert SECRET not in commands.said
    assert SECRET not in worker.output()
