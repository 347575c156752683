"""Start and stop a server process, and make sure that it does not outlive the tests."""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import pytest

from support.waiting import SCALE

REQUIRED = os.environ.get("CELERIAC_REQUIRE_SERVERS") == "1"
"""Whether a missing server fails a test instead of skipping it."""

START_S = 15.0 * SCALE
"""The default startup timeout."""
_STOP_S = 10.0 * SCALE

# Reads the pid of each server from a pipe. When this process exits for any reason, it kills the remaining servers.
_GUARD = """
all=""
while read -r pid; do all="$all $pid"; done
for pid in $all; do
    name=$({ cat /proc/$pid/comm || ps -o ucomm= -p $pid; } 2>/dev/null | tr -d ' ')
    case "$name" in redis-*|kvrocks|beam.smp|epmd|mariadbd|pgbouncer) kill -9 "$pid" ;;
        postgres|pgpool) kill -QUIT "$pid" ;; esac
done
"""


def needs(program: str) -> str:
    """Return the path of a program. If it is missing, skip the test, or fail it if servers are required."""
    path = shutil.which(program)
    if path is None:
        text = f"{program} is not installed (`make servers` says how to get it)"
        if REQUIRED:
            pytest.fail(text)
        pytest.skip(text)
    return path


class Process:
    """A server process.

    Args:
        folder: The working directory.
        name: The name of the log file, without its suffix.
        command: The command line.
        answers: A readiness check, which raises until the server responds.
    """

    def __init__(self, folder: Path, name: str, command: Sequence[str], answers: Callable[[], object]) -> None:
        self.folder = folder
        self.log = folder / f"{name}.log"
        self._command = list(command)
        self._answers = answers
        self._process: subprocess.Popen[bytes] | None = None
        self.environment: Mapping[str, str] | None = None
        """The server's environment variables. None inherits those of the tests."""
        self.start_s = START_S
        """The startup timeout."""
        folder.mkdir(parents=True, exist_ok=True)
        atexit.register(self.kill)

    @property
    def pid(self) -> int:
        """The pid of the running server."""
        assert self._process is not None, "the server is not running"
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self, wait: bool = True) -> None:
        """Start the server and, by default, wait until it responds."""
        if self.is_running:
            return
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        _watch(self._process.pid)
        if wait:
            self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until the server responds. Raise RuntimeError if it exits or the startup timeout expires."""
        ends_at = time.monotonic() + self.start_s
        while True:
            try:
                self._answers()
                return
            except Exception as exc:
                if not self.is_running or time.monotonic() > ends_at:
                    last = self.log.read_text(errors="replace")[-2000:]
                    raise RuntimeError(f"{self._command[0]} does not answer ({exc}); its log ends so:\n{last}") from exc
                time.sleep(0.02)

    def stop(self) -> None:
        """Shut the server down gracefully. Idempotent."""
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the server. Idempotent."""
        self._end(signal.SIGKILL)

    def freeze(self) -> None:
        """Suspend the server. Its connections stay open."""
        os.kill(self.pid, signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume a frozen server."""
        os.kill(self.pid, signal.SIGCONT)

    def _end(self, number: signal.Signals) -> None:
        process, self._process = self._process, None
        if process is None or process.poll() is not None:
            return
        process.send_signal(number)
        # A frozen process must resume to handle the signal.
        process.send_signal(signal.SIGCONT)
        try:
            process.wait(_STOP_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _watch(pid: int) -> None:
    os.write(_guard_pipe(), b"%d\n" % pid)


@functools.cache
def _guard_pipe() -> int:
    """Start the guard and return its input. It outlives this process, of which `Popen` would warn."""
    reader, writer = os.pipe()
    os.posix_spawnp(
        "sh", ["sh", "-c", _GUARD], os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, reader, 0)], setsid=True
    )
    os.close(reader)
    return writer
