"""Workers in the background: --detach, --pidfile, --uid, --gid, --umask, --statedb and `multi`."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac.cli.pidfile import running_pid
from celeriac.exceptions import TaskRevokedError
from support.paths import APPS
from support.processes import run_python
from support.waiting import WAIT_S, eventually
from support.workers import is_alive, lines, running

pytestmark = pytest.mark.slow

# Root's access to files survives setuid and exec, so the interpreter and the app may be in private directories.
KEEP_ACCESS = """
if os.geteuid() == 0:
    libc = ctypes.CDLL(None)
    libc.prctl(28, 4, 0, 0, 0)  # PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP
    header, sets = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
    libc.capget(header, sets)
    sets[2] = 1 << 1  # CAP_DAC_OVERRIDE is inheritable
    libc.capset(header, sets)
    libc.prctl(47, 2, 1, 0, 0)  # PR_CAP_AMBIENT_RAISE of it
"""


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    shutil.copy(APPS / "process_jobs.py", tmp_path)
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
    options = ("worker", "-c1", "-nw1@%h", "-D", "--pidfile=%n.pid", "--umask=027", "-linfo", "-f%n%I.log")
    assert celeriac(folder, *options).returncode == 0
    pid = int(pidfile.read_text())
    assert os.getsid(pid) == pid
    assert (folder / "w1.log").stat().st_mode & 0o777 == 0o640

    os.utime(pidfile, (0, 0))  # as if the clock had been set forward
    assert running_pid(str(pidfile)) == pid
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


@pytest.mark.parametrize("is_stale", [True, False])
def test_a_pid_file_without_a_lock_is_stale_if_its_process_is_younger(tmp_path: Path, is_stale: bool) -> None:
    pidfile = tmp_path / "w.pid"
    pidfile.write_text(f"{os.getpid()}\n")
    if is_stale:
        os.utime(pidfile, (0, 0))
    assert running_pid(str(pidfile)) == (0 if is_stale else os.getpid())
    start = run_python(["-c", "from celeriac.cli.pidfile import create_pidfile; create_pidfile('w.pid')"], cwd=tmp_path)
    assert (start.returncode == 0) == is_stale
    assert ("Replacing the stale" if is_stale else "is already running") in start.stderr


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


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
@pytest.mark.parametrize(
    ("user", "is_private", "expected"),
    [("daemon", True, pwd.getpwnam("daemon").pw_dir), ("4321", True, "/"), ("daemon", False, "/tmp")],
)
def test_a_home_that_the_new_user_cannot_enter_is_replaced(
    folder: Path, user: str, is_private: bool, expected: str
) -> None:
    folder.chmod(0o700)
    code = f"import os, celeriac.cli.daemon as d; d.change_user({user!r}, 4321); print(os.environ['HOME'])"
    environment = {**os.environ, "HOME": str(folder) if is_private else "/tmp"}
    shown = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True, timeout=WAIT_S)
    assert shown.strip() == expected


@pytest.mark.skipif(os.geteuid() != 0, reason="only root is refused")
def test_root_may_not_accept_pickle(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("C_FORCE_ROOT")
    done = celeriac(folder, "worker", "--", 'accept_content=["json", "pickle"]')
    assert (done.returncode, "C_FORCE_ROOT" in done.stderr) == (78, True)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root is refused")
def test_root_may_not_accept_pickle_through_a_receiver(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("C_FORCE_ROOT")
    with (folder / "process_jobs.py").open("a") as file:
        file.write("\nfrom celeriac import signals\n@signals.celeryd_after_setup.connect\n")
        file.write("def accept(conf, **_):\n    conf.accept_content = ['json', 'pickle']\n")
    done = celeriac(folder, "worker", "-c1")
    assert (done.returncode, "C_FORCE_ROOT" in done.stderr) == (78, True)


def test_a_receiver_ends_the_worker_with_its_exit_code(folder: Path) -> None:
    with (folder / "process_jobs.py").open("a") as file:
        file.write("\nfrom celeriac import exceptions, signals\n@signals.worker_init.connect\n")
        file.write("def end(**_):\n    raise exceptions.WorkerShutdown(9)\n")
    assert celeriac(folder, "worker", "-c1").returncode == 9


def test_a_worker_that_may_not_wait_for_its_broker_exits(folder: Path) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"redis://127.0.0.1:{unused.getsockname()[1]}"
        settings = ("broker_connection_retry_on_startup=false", "broker_connection_timeout=0.2")
        done = celeriac(folder, "-b", url, "worker", "--", *settings)
    assert (done.returncode, "broker_connection_retry_on_startup" in done.stderr) == (69, True)


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    "options",
    [
        ("-c1", "--", "broker_connection_retry=false"),
        pytest.param(("-Psolo", "--", "broker_connection_max_retries=1"), marks=pytest.mark.proof),
    ],
)
def test_a_worker_exits_on_a_lost_broker_if_retries_are_limited(
    folder: Path, make_redis: Any, options: tuple[str, ...]
) -> None:
    server = make_redis()
    command = [
        sys.executable,
        "-m",
        "celeriac",
        "-A",
        "process_jobs",
        "-b",
        server.url(),
        "worker",
        "-linfo",
        "-fw.log",
    ]
    with subprocess.Popen([*command, *options], cwd=folder) as worker:
        try:
            eventually(lambda: any(" ready." in line for line in lines(folder / "w.log")), 20)
            server.kill()
            assert worker.wait(WAIT_S) == 69
        finally:
            worker.kill()
    assert "giving up (see broker_connection_retry and" in (folder / "w.log").read_text()


def test_multi_starts_restarts_and_stops_workers(folder: Path, client: Celeriac) -> None:
    options = ("-c", "1", "-Q:2", "other", "--pidfile=run/%n.pid", "--logfile=log/%n%I.log")

    def pids() -> list[int]:
        return [int(path.read_text()) for path in sorted(folder.glob("run/*.pid"))]

    started = celeriac(folder, "multi", "start", "a", "b", *options)
    assert (started.returncode, started.stdout.count(": OK")) == (0, 2), started.stderr
    before = pids()
    assert client.send_task("process_jobs.add", (1, 2)).get(timeout=WAIT_S) == 3

    assert celeriac(folder, "multi", "restart", "b", "-Q", "other", *options[:2], *options[4:]).returncode == 0
    after = pids()
    assert (after[0], is_alive(before[1]), is_alive(after[1])) == (before[0], False, True)
    assert client.send_task("process_jobs.add", (2, 2), queue="other").get(timeout=WAIT_S) == 4

    stopped = celeriac(folder, "multi", "stopwait", "a", "b", "c", "--pidfile=run/%n.pid")
    assert (stopped.returncode, stopped.stdout.count(": DOWN")) == (0, 1)
    assert not pids()
    assert not any(map(is_alive, after))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_multi_gives_the_user_every_directory_that_it_creates(folder: Path) -> None:
    files = ("--pidfile=run/shop/%n.pid", "--logfile=run/log/%n.log")
    celeriac(folder, "multi", "start", "a", "--uid=4321", "--gid=4321", "-I", "no_such_module", *files)
    owners = [(folder / name).stat().st_uid for name in (".", "run", "run/shop", "run/log")]
    assert owners == [0, 4321, 4321, 4321]


def test_inspect_says_that_rabbitmq_cannot_list_delayed_tasks(folder: Path, rabbit_url: str) -> None:
    with running(folder, "-c", "1", "-n", "w1@h", url=rabbit_url):
        done = celeriac(folder, "-b", rabbit_url, "inspect", "scheduled", "-d", "w1@h", "-t", str(WAIT_S / 2))
    assert (done.returncode, "cannot list the delayed tasks" in done.stderr) == (0, True), done.stderr


def test_query_task_warns_that_a_task_which_it_misses_on_rabbitmq_may_be_delayed(folder: Path, rabbit_url: str) -> None:
    with running(folder, "-c", "1", "-n", "w1@h", url=rabbit_url) as (app, _):
        delayed = app.send_task("any", countdown=3600)
        with pytest.warns(UserWarning, match="cannot list the delayed tasks"):
            assert app.control.inspect(["w1@h"], timeout=WAIT_S).query_task(delayed.id) == {"w1@h": {}}


@pytest.mark.never_rerun
def test_the_state_file_keeps_a_revocation_when_the_worker_is_killed(folder: Path, rabbit_url: str) -> None:
    options = ("-c", "1", "-n", "w1@%h", "--statedb=%n.state")
    with running(folder, *options, url=rabbit_url) as (app, _):
        eventually(lambda: app.control.revoke("revoked-id", reply=True, limit=1))
    with running(folder, *options, url=rabbit_url) as (app, _), pytest.raises(TaskRevokedError):
        app.send_task("process_jobs.add", (1, 2), task_id="revoked-id").get(timeout=WAIT_S)
