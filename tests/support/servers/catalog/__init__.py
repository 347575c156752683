"""The servers that adapters are tested on, one module each, and the code that installs, starts and stops them.

A module defines ``SERVER``, and its name is the server's name. This package needs only the standard library.
"""

from __future__ import annotations

import atexit
import functools
import importlib
import os
import pkgutil
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Literal

from celeriac._core.system.files import EXCLUSIVE, lock_file
from support.servers.ports import free_port

HOME = Path(os.environ.get("CELERIAC_SERVERS_DIR") or Path(__file__).parents[4] / ".venvs" / "servers")
_START_S = 180.0

CLASSPATH = "classpath"
"""The `program` of a server from Maven Central: a file that lists its jars."""
_POM = """\
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>local</groupId><artifactId>server</artifactId><version>0</version>
  <dependencies>{}</dependencies>
</project>
"""
_NAME = "<groupId>{}</groupId><artifactId>{}</artifactId>"
_DEPENDENCY = f"<dependency>{_NAME}<version>{{}}</version><exclusions>{{}}</exclusions></dependency>"
_EXCLUSION = f"<exclusion>{_NAME}</exclusion>"
_MAVEN_PLUGIN = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1"
_BUILD_CLASSPATH = f"{_MAVEN_PLUGIN}:build-classpath"


@dataclass(frozen=True)
class Run:
    """Where a server runs."""

    prefix: Path
    """Its installation."""
    folder: Path
    """An empty folder for its data and configuration."""
    port: int

    def java(self, *arguments: object, heap_mb: int = 256) -> list[object]:
        """Return the command of a server from Maven Central, given further JVM options, its class and arguments."""
        small = [f"-Xmx{heap_mb}m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
        return ["java", *small, "-cp", (self.prefix / CLASSPATH).read_text().strip(), *arguments]


def accepts(run: Run) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", run.port), 1):
        return True
    return False


def answers(path: str, *also: int) -> Callable[[Run], bool]:
    """Return a check that an HTTP server answers a GET request with status 200 or one of `also`."""

    def is_ready(run: Run) -> bool:
        with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", run.port, timeout=5)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status in {200, *also}
        return False

    return is_ready


@dataclass(frozen=True)
class Server:
    title: str
    kind: Literal["real server", "emulator", "stand-in"]
    command: Callable[[Run], Sequence[object]]
    """Prepares the folder and returns a command that serves on loopback in the foreground. Use `env` for variables."""
    program: str = ""
    """What shows that it is installed: a command on the PATH, an absolute path, or a path below the prefix."""
    apt: Sequence[str] = ()
    conda: Sequence[str] = ()
    pip: Sequence[str] = ()
    npm: Sequence[str] = ()
    """Their commands go to ``node_modules/.bin`` below the prefix."""
    maven: Sequence[str] = ()
    """``group:artifact:version``. Set `program` to `CLASSPATH`, and start it with `Run.java`."""
    maven_excluded: Sequence[str] = ()
    """``group:artifact`` of dependencies to leave out."""
    maven_zip: str = ""
    """``group:artifact:version`` of an archive, which is unpacked into the prefix."""
    go: Sequence[str] = ()
    """``package@version``. Their commands go to ``bin`` below the prefix."""
    go_module: Path | None = None
    """A folder with ``go.mod``, ``go.sum`` and a main package, for a server that is published only as a library."""
    is_ready: Callable[[Run], bool] = accepts


def names() -> list[str]:
    return sorted(module.name for module in pkgutil.iter_modules(__path__))


def server(name: str) -> Server:
    return importlib.import_module(f"{__name__}.{name}").SERVER


def is_installed(name: str) -> bool:
    program = server(name).program
    return not program or bool(shutil.which(program)) or (HOME / name / program).exists()


def install(name: str) -> None:
    """Install a server unless it is there. Raises OSError or RuntimeError."""
    wanted, prefix = server(name), HOME / name
    HOME.mkdir(parents=True, exist_ok=True)
    with (HOME / f"{name}.lock").open("w") as lock:
        lock_file(lock.fileno(), EXCLUSIVE)
        if is_installed(name):
            return
        for command in _installation(wanted, prefix):
            done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
            if done.returncode:
                raise RuntimeError(f"{name} could not be installed:\n{(done.stdout + done.stderr)[-3000:]}")


def _installation(wanted: Server, prefix: Path) -> Iterator[list[object]]:
    """Yield the commands that install a server."""
    if wanted.apt:
        # RUNLEVEL: only the programs are wanted, not the packages' services.
        apt = ["env", "RUNLEVEL=1", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq"]
        yield [*apt, "update"]
        yield [*apt, "install", "-y", "--no-install-recommends", *wanted.apt]
    if wanted.conda:
        yield ["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", *wanted.conda]
    if wanted.pip:
        yield [sys.executable, "-m", "venv", prefix]
        yield [prefix / "bin/pip", "install", "-q", "--disable-pip-version-check", "--no-compile", *wanted.pip]
    if wanted.npm:
        yield ["npm", "install", "--silent", "--prefix", prefix, *wanted.npm]
    if wanted.maven:
        prefix.mkdir(exist_ok=True)
        pom = prefix / "pom.xml"
        excluded = "".join(_EXCLUSION.format(*artifact.split(":")) for artifact in wanted.maven_excluded)
        pom.write_text(
            _POM.format("".join(_DEPENDENCY.format(*artifact.split(":"), excluded) for artifact in wanted.maven))
        )
        yield ["mvn", "-q", "-B", "-f", pom, _BUILD_CLASSPATH, f"-Dmdep.outputFile={prefix / CLASSPATH}"]
    if wanted.maven_zip:
        artifact = f"-Dartifact={wanted.maven_zip}:zip"
        yield ["mvn", "-q", "-B", f"{_MAVEN_PLUGIN}:copy", artifact, f"-DoutputDirectory={prefix}"]
        archive = prefix / "{1}-{2}.zip".format(*wanted.maven_zip.split(":"))
        yield ["unzip", "-qo", archive, "-d", prefix]
        yield ["rm", archive]
    go = ["env", f"GOBIN={prefix / 'bin'}", "CGO_ENABLED=0", "go"]
    for package in wanted.go:
        yield [*go, "install", package]
    if wanted.go_module:
        yield [*go, "-C", wanted.go_module, "install", "."]


def _launch(name: str, *options: str) -> tuple[subprocess.Popen[bytes], Run]:
    run = Run(HOME / name, Path(tempfile.mkdtemp(prefix=f"celeriac-{name}-")), free_port())
    return _launch_in(run, name, *options), run


def _launch_in(run: Run, name: str, *options: str) -> subprocess.Popen[bytes]:
    wanted = server(name)
    command, log = [*map(str, wanted.command(run)), *options], run.folder / "server.log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, cwd=run.folder, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    deadline = time.monotonic() + _START_S
    while not wanted.is_ready(run):
        if process.poll() is not None or time.monotonic() > deadline:
            text = log.read_text(errors="replace")[-3000:]
            _end(process.pid, run.folder)
            raise RuntimeError(f"{name} did not start:\n{text}")
        time.sleep(0.1)
    return process


def _end(pid: int, folder: Path) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
    shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def private(name: str, *options: str) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Run a server that a test may stop or kill, with further command line options. Yield its process and port."""
    process, run = _launch(name, *options)
    try:
        yield process, run.port
    finally:
        _end(process.pid, run.folder)
        process.wait()


class Restartable:
    """A server for one test, which may kill it and start it again on the same data and port. Close it afterwards."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._process, self._run = _launch(name)
        self.port = self._run.port

    def kill(self) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def start(self) -> None:
        self._process = _launch_in(self._run, self._name)

    def close(self) -> None:
        _end(self._process.pid, self._run.folder)
        self._process.wait()


def _running(name: str) -> tuple[int, Run] | None:
    """Return the server that `start` has started, if it still runs."""
    with suppress(OSError):
        pid, port, folder = (HOME / f"{name}.running").read_text().split(maxsplit=2)
        run = Run(HOME / name, Path(folder), int(port))
        if accepts(run):
            return int(pid), run
    return None


def running_port(name: str) -> int | None:
    instance = _running(name)
    return instance[1].port if instance else None


def start(name: str) -> int:
    """Start a server that outlives this process, unless it is running. Return its port."""
    if port := running_port(name):
        return port
    process, run = _launch(name)
    HOME.mkdir(parents=True, exist_ok=True)
    (HOME / f"{name}.running").write_text(f"{process.pid} {run.port} {run.folder}")
    return run.port


def stop(name: str) -> None:
    if instance := _running(name):
        _end(instance[0], instance[1].folder)
    (HOME / f"{name}.running").unlink(missing_ok=True)


@functools.cache
def port_of(name: str) -> int:
    """Return the port of the running server. If there is none, start one that ends with this process."""
    if port := running_port(name):
        return port
    process, run = _launch(name)
    atexit.register(lambda: (_end(process.pid, run.folder), process.wait()))
    return run.port
