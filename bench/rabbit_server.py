"""A RabbitMQ server of the benchmark's own, from Debian's package where it is installed.

For another version, set ``BENCH_RABBITMQ`` to its ``rabbitmq-server``, and put its Erlang on the PATH.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.redis_server import BenchError

_START_S = 240.0
_STOP_S = 30.0
_PROGRAMS = ("rabbitmq-server", "/usr/lib/rabbitmq/bin/rabbitmq-server", "/usr/sbin/rabbitmq-server")
_USER = "rabbitmq"


@dataclass
class RabbitServer:
    """A running server; tasks lie in a virtual host that `flush` replaces."""

    port: int
    management_port: int
    pid: int
    host: str = ""
    host_age_s: int = 0
    """How old a new virtual host seems to Celeriac's workers, which use their idle queues less often the older it is."""

    @property
    def url(self) -> str:
        """Its address, with the present virtual host."""
        return f"amqp://guest:guest@127.0.0.1:{self.port}/{self.host}"

    def flush(self) -> None:
        """Forget everything. The virtual host stays the same one by name: a worker that runs is not meant to."""
        if self.host:
            with contextlib.suppress(urllib.error.HTTPError):
                self._call("DELETE", f"vhosts/{self.host}")
        self.use_host("bench")

    def use_host(self, name: str) -> None:
        """Create a virtual host and make it the present one."""
        self.host = name
        self._call("PUT", f"vhosts/{self.host}")
        self._call("PUT", f"permissions/{self.host}/guest", {"configure": ".*", "write": ".*", "read": ".*"})

        if self.host_age_s:
            # Workers read the time of the host's creation from this argument of their sentinel queue.
            arguments = {"x-queue-type": "quorum", "x-max-length": int(time.time()) - self.host_age_s}
            self._call("PUT", f"queues/{self.host}/celeriac.unused", {"durable": True, "arguments": arguments})

    def _call(self, method: str, path: str, body: object = None) -> None:
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.management_port}/api/{path}",
            method=method,
            data=json.dumps({} if body is None else body).encode(),
            headers={
                "Authorization": "Basic " + base64.b64encode(b"guest:guest").decode(),
                "Content-Type": "application/json",
            },
        )
        with urllib.request.urlopen(request, timeout=60) as answer:
            answer.read()


def rabbit_program() -> str | None:
    """Return the path of rabbitmq-server, or None if it is not installed."""
    return next((path for path in map(shutil.which, _PROGRAMS) if path), None)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def _as_rabbit(folder: Path) -> list[str]:
    """The program refuses to run as root where its package has made a user for it."""
    if os.getuid() != 0:
        return []
    shutil.chown(folder, _USER, _USER)
    for path in folder.rglob("*"):
        shutil.chown(path, _USER, _USER)
    for parent in folder.parents:
        if parent.stat().st_uid == 0 and parent != Path("/") and not parent.stat().st_mode & 0o001:
            parent.chmod(parent.stat().st_mode | 0o011)
    return ["setpriv", f"--reuid={_USER}", f"--regid={_USER}", "--init-groups"]


@contextlib.contextmanager
def rabbit_server(folder: Path) -> Iterator[RabbitServer]:
    """A server on free ports, as long as the block lasts. Raises BenchError."""
    program = rabbit_program()
    if program is None:
        raise BenchError("no rabbitmq-server on the PATH; on Debian and Ubuntu: apt-get install rabbitmq-server")
    if Path("/usr/lib/rabbitmq/bin/rabbitmq-server").exists():
        program = "/usr/lib/rabbitmq/bin/rabbitmq-server"  # the one on the PATH writes to the system's own log
    program = os.environ.get("BENCH_RABBITMQ", program)
    home = folder / "rabbitmq"
    (home / "mnesia").mkdir(parents=True)
    (home / "log").mkdir()
    port, management, spread = _free_port(), _free_port(), _free_port()
    (home / "rabbitmq.conf").write_text(
        f"listeners.tcp.local = 127.0.0.1:{port}\n"
        f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {management}\n"
        "distribution.listener.interface = 127.0.0.1\n"
        "collect_statistics_interval = 60000\n"
    )
    (home / "enabled_plugins").write_text("[rabbitmq_management].\n")
    prefix = _as_rabbit(home)
    with (folder / "rabbitmq.out").open("wb") as out:
        process = subprocess.Popen(
            [*prefix, program],
            env={
                **os.environ,
                "HOME": str(home),
                "ERL_EPMD_ADDRESS": "127.0.0.1",
                "RABBITMQ_NODENAME": f"bench-{secrets.token_hex(4)}@localhost",
                "RABBITMQ_DIST_PORT": str(spread),
                "RABBITMQ_MNESIA_BASE": str(home / "mnesia"),
                "RABBITMQ_LOG_BASE": str(home / "log"),
                "RABBITMQ_CONFIG_FILE": str(home / "rabbitmq.conf"),
                "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "enabled_plugins"),
            },
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            start_new_session=True,
        )
    try:
        server = RabbitServer(port, management, _when_up(process, port, management))
        server.flush()
        yield server
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
        try:
            process.wait(timeout=_STOP_S)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def _when_up(process: subprocess.Popen[bytes], *ports: int) -> int:
    """The process id of the machine that runs it, once all ports answer."""
    ends_at = time.monotonic() + _START_S
    for port in ports:
        while True:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
                break
            if process.poll() is not None or time.monotonic() > ends_at:
                raise BenchError("rabbitmq-server does not start")
            time.sleep(0.1)
    told = subprocess.run(
        ["pgrep", "--session", str(process.pid), "beam"], capture_output=True, text=True, timeout=10, check=False
    )
    if not told.stdout.split():
        raise BenchError("the process of rabbitmq-server is not found")
    return int(told.stdout.split()[0])
