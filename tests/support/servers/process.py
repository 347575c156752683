"""One server process: started until it answers, ended in any way, and never left behind."""

from __future__ import annotations

import atexit
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import pytest

REQUIRED = os.environ.get("CELERIAC_REQUIRE_SERVERS") == "1"
"""Set where a missing server is a failure and no reason to skip."""

SCALE = float(os.environ.get("CELERIAC_TEST_SCALE", "1"))
"""Stretches every bound in seconds, for slow machines."""
START_S = 15.0 * SCALE
"""How long a server may take to answer after its start, unless it says otherwise."""
_STOP_S = 10.0 * SCALE

# Told of each server we start; when our end of its pipe is gone, however we died, it kills those that are left.
_GUARD = """
all=""
while read -r pid; do all="$all $pid"; done
for pid in $all; do
    case "$(cat /proc/$pid/comm 2>/dev/null)" in redis-*|kvrocks|beam.smp|epmd|mariadbd|pgbouncer) kill -9 "$pid" ;;
        postgres|pgpool) kill -QUIT "$pid" ;; esac
done
"""
_guard: subprocess.Popen[bytes] | None = None


def needs(program: str) -> str:
    """The path of a program that tests need: skips the test when it is missing, fails it where servers are required."""
    path = shutil.which(program)
    if path is None:
        text = f"{program} is not installed (.ci/servers says how to get it)"
        if REQUIRED:
            pytest.fail(text)
        pytest.skip(text)
    return path


class Process:
    """A server program with its folder, log and life.

    :param command: what to run
    :param answers: returns when the server answers; raises while it does not
    """

    def __init__(self, folder: Path, name: str, command: Sequence[str], answers: Callable[[], object]) -> None:
        self.folder = folder
        self.log = folder / f"{name}.log"
        self._command = list(command)
        self._answers = answers
        self._process: subprocess.Popen[bytes] | None = None
        self.environment: Mapping[str, str] | None = None
        """Of the server; by default that of the tests."""
        self.start_s = START_S
        """How long it may take to answer."""
        folder.mkdir(parents=True, exist_ok=True)
        atexit.register(self.kill)

    @property
    def pid(self) -> int:
        """Of the running server."""
        assert self._process is not None, "the server is not running"
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self, wait: bool = True) -> None:
        """Start it, and return when it answers."""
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
        """Return when it answers; fail when it ended or never does."""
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
        """Ask it to end, as an administrator does. Idempotent."""
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        """End it at once. Idempotent."""
        self._end(signal.SIGKILL)

    def freeze(self) -> None:
        """It goes on living and says nothing."""
        os.kill(self.pid, signal.SIGSTOP)

    def thaw(self) -> None:
        """It goes on where it was frozen."""
        os.kill(self.pid, signal.SIGCONT)

    def _end(self, number: signal.Signals) -> None:
        process, self._process = self._process, None
        if process is None or process.poll() is not None:
            return
        process.send_signal(number)
        # A frozen one hears nothing else.
        process.send_signal(signal.SIGCONT)
        try:
            process.wait(_STOP_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _watch(pid: int) -> None:
    global _guard
    if _guard is None:
        _guard = subprocess.Popen(["sh", "-c", _GUARD], stdin=subprocess.PIPE, start_new_session=True)
    assert _guard.stdin is not None
    _guard.stdin.write(b"%d\n" % pid)
    _guard.stdin.flush()
