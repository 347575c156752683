"""Workers in the background: --detach, --pidfile, --uid, --gid, --umask and `multi`."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from celeriac import Celeriac

from .conftest import HERE, SCALE, eventually, is_alive, lines

WAIT_S = 30 * SCALE

# With this security bit, root's capabilities survive setuid, so the interpreter may be in a private directory.
KEEP_ACCESS = "\nctypes.CDLL(None).prctl(28, 4, 0, 0, 0)\n"


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    shutil.copy(HERE / "process_jobs.py", tmp_path)
    yield tmp_path
    for pidfile in tmp_path.rglob("*.pid"):
        with suppress(ProcessLookupError):
            os.kill(int(pidfile.read_text()), signal.SIGKILL)


@pytest.fixture
def client(folder: Path) -> Iterator[Celeriac]:
    with Celeriac("client", broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False) as app:
        yield app


def celeriac(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a command. This returns only when no process holds its output open."""
    command = [sys.executable, "-m", "celeriac", "-A", "process_jobs", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=WAIT_S, check=False)


def test_a_detached_worker_holds_its_pid_file_until_it_stops(folder: Path, client: Celeriac) -> None:
    pidfile = folder / "w1.pid"
    with subprocess.Popen(["true"]) as ended:
        pidfile.write_text(f"{ended.pid}\n")
    options = ("worker", "-c1", "-nw1", "-D", "--pidfile=%n.pid", "--umask=027", "-linfo", "-f%n%I.log")
    assert celeriac(folder, *options).returncode == 0
    pid = int(pidfile.read_text())
    assert os.getsid(pid) == pid
    assert (folder / "w1.log").stat().st_mode & 0o777 == 0o640

    second = celeriac(folder, *options)
    assert (second.returncode, f"process {pid} is already running" in second.stderr) == (73, True)

    os.kill(pid, signal.SIGHUP)
    eventually(lambda: any("the worker restarts" in line for line in lines(folder / "w1.log")), 20)
    eventually(lambda: (folder / "w1.log").read_text().rpartition("the worker restarts")[2].count(" ready."), 20)
    assert client.send_task("process_jobs.add", (1, 2)).get(timeout=WAIT_S) == 3
    assert pidfile.read_text() == f"{pid}\n"
    os.kill(pid, signal.SIGTERM)
    eventually(lambda: not is_alive(pid), 20)
    assert not pidfile.exists()


def test_an_error_at_start_reaches_the_terminal_in_spite_of_detach(folder: Path) -> None:
    done = celeriac(folder, "worker", "-D", "--pidfile=w.pid", "-I", "no_such_module")
    assert (done.returncode, "no_such_module" in done.stderr) == (70, True)
    assert not (folder / "w.pid").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
def test_the_settings_choose_the_user_whose_groups_replace_those_of_root(folder: Path, client: Celeriac) -> None:
    with (folder / "process_jobs.py").open("a") as file:
        file.write(f"{KEEP_ACCESS}app.conf.update(worker_uid='nobody', worker_pidfile='w.pid')\n")
    assert celeriac(folder, "worker", "-c1", "-D", "--gid=4321").returncode == 0
    uid = pwd.getpwnam("nobody").pw_uid
    assert client.send_task("process_jobs.identity").get(timeout=WAIT_S) == [[uid] * 3, [4321] * 3, [4321]]
    assert (folder / "w.pid").stat().st_uid == uid
