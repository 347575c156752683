"""A worker among other processes: the programs and forks of its tasks, orphans, and SIGUSR1."""

from __future__ import annotations

import os
import re
import signal
import socket
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac._core.system.processes import FORK_IS_SAFE
from celeriac.exceptions import TaskRevokedError, TimeLimitExceeded
from celeriac.worker.node.main import EXIT_FATAL
from support.reruns import never_rerun
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Worker, children_of, is_alive, lines, running

pytestmark = pytest.mark.slow

Running = tuple[Celeriac, Worker]
adopts_orphans = pytest.mark.not_macos("a process cannot adopt orphans there")
_REGIONAL = """
import os
import click
from celeriac import Celeriac, signals

app = Celeriac("regional")
app.user_options["preload"].add(click.Option(["--region"], required=True))
IMPORTED_BY = os.getpid()

@signals.user_preload_options.connect
def on_options(options, **_):
    app.conf.region = options["region"]

@app.task(name="describe")
def describe():
    return app.conf.region, app.conf.task_crash_limit, IMPORTED_BY, os.getpid()
"""


@pytest.fixture(scope="module")
def prefork(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    """A worker that adopts orphans, and whose app starts a thread and binds a socket at import. Both need Linux."""
    environment = {"LISTEN_AT_IMPORT": "1", "ADOPT_ORPHANS": "1"} if FORK_IS_SAFE else {}
    with running(tmp_path_factory.mktemp("processes"), "-P", "prefork", "-c", "1", environment=environment) as pair:
        yield pair


def program_of(worker: Worker, name: str) -> int:
    return int(eventually(lambda: lines(worker.folder / name))[0])


@pytest.mark.never_rerun
def test_a_hard_limit_kills_the_programs_of_the_task(prefork: Running) -> None:
    app, worker = prefork
    result = app.send_task("process_jobs.run_program", ("limited",), time_limit=SCALE)
    program = program_of(worker, "limited")
    with pytest.raises(TimeLimitExceeded):
        result.get(timeout=WAIT_S)
    eventually(lambda: not is_alive(program))


@pytest.mark.never_rerun
@pytest.mark.parametrize("task", ["run_program", "run_program_async", "run_program_with_failing_cleanup"])
def test_terminate_unwinds_the_task_and_kills_its_programs(prefork: Running, task: str) -> None:
    (app, worker), name = prefork, uuid.uuid4().hex
    result = app.send_task(f"process_jobs.{task}", (name,))
    program = program_of(worker, name)
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WAIT_S)
    assert lines(worker.folder / f"{name}.unwound") == ["run"]
    eventually(lambda: not is_alive(program))


def test_a_fork_of_a_task_has_default_signal_handling_from_its_start(prefork: Running) -> None:
    signums = [signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1]
    codes = prefork[0].send_task("process_jobs.exit_codes_of_signalled_forks", (signums,)).get(timeout=WAIT_S)
    assert codes == [-signum for signum in signums]


def test_a_child_looks_like_one_of_multiprocessing(prefork: Running) -> None:
    assert prefork[0].send_task("process_jobs.describe_process").get(timeout=WAIT_S) == [0, "Worker-1", True]


@pytest.mark.parametrize("ending", ["continue\n", "quit\n", ""])
def test_a_task_can_be_debugged_over_a_socket(prefork: Running, ending: str) -> None:
    app, worker = prefork
    seen = len(worker.output())
    result = app.send_task("process_jobs.debugged", (21,))
    host, port = eventually(lambda: re.search(r"telnet (\S+) (\d+)\n", worker.output()[seen:])).groups()
    with socket.create_connection((host, int(port)), WAIT_S) as connection, connection.makefile() as replies:
        connection.sendall(f"p 'it is', secret\r\nnext\n{ending}".encode())
        connection.shutdown(socket.SHUT_WR)
        assert "('it is', 21)" in replies.read()
    assert (host, result.get(timeout=WAIT_S)) == ("127.0.0.1", 42)


def check_orphans_and_stacks(app: Celeriac, worker: Worker) -> None:
    app.send_task("process_jobs.leave_program", ("orphan",)).get(timeout=WAIT_S)
    orphan = program_of(worker, "orphan")
    assert orphan in children_of(worker.process.pid)
    os.kill(orphan, signal.SIGKILL)
    eventually(lambda: not is_alive(orphan))
    check_stacks(app, worker)
    eventually(lambda: orphan not in children_of(worker.process.pid))


def check_stacks(app: Celeriac, worker: Worker) -> None:
    result = app.send_task("process_jobs.wait_for_file", ("waits",))
    eventually(lambda: lines(worker.folder / "waits"))
    worker.process.send_signal(signal.SIGUSR1)
    eventually(lambda: "in wait_for_file" in worker.output())
    (worker.folder / "waits.go").touch()
    assert result.get(timeout=WAIT_S) == "done"
    with never_rerun():
        assert lines(worker.folder / "waits") == ["run"]


@adopts_orphans
def test_orphans_are_reaped_and_usr1_logs_the_stack_of_a_running_task(prefork: Running) -> None:
    check_orphans_and_stacks(*prefork)


@pytest.mark.parametrize("has_launcher", [True, False])
@adopts_orphans
def test_the_solo_pool_reaps_orphans_and_logs_stacks_on_usr1(tmp_path: Path, has_launcher: bool) -> None:
    program = None if has_launcher else ("-c", "import process_jobs; process_jobs.app.worker_main()")
    environment = {} if has_launcher else {"ADOPT_ORPHANS": "1"}
    with running(tmp_path, "-P", "solo", environment=environment, program=program) as pair:
        check_orphans_and_stacks(*pair)


@pytest.mark.never_rerun
def test_the_programs_of_a_task_end_with_a_killed_worker(tmp_path: Path) -> None:
    with running(tmp_path, "-c", "1") as (app, worker):
        app.send_task("process_jobs.run_program", ("program",))
        program = program_of(worker, "program")
        os.killpg(worker.process.pid, signal.SIGKILL)
        eventually(lambda: not is_alive(program))


def test_a_worker_whose_children_cannot_start_exits_with_the_reason(tmp_path: Path) -> None:
    options = ("-c", "1", "--", "worker_start=exec")
    with running(tmp_path, *options, environment={"LISTEN_AT_IMPORT": "1"}, is_awaited=False) as (_, worker):
        assert worker.process.wait(WAIT_S) == (1 if FORK_IS_SAFE else EXIT_FATAL)  # or else the node cannot start
        assert "Address already in use" in worker.output()
        assert "imports the app again" in worker.output()
        assert ("no child process could start" in worker.output()) == FORK_IS_SAFE


@pytest.fixture(scope="module")
def by_exec(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    with running(tmp_path_factory.mktemp("exec"), "-c", "1", "--", "worker_start=exec") as pair:
        yield pair


@pytest.mark.never_rerun
def test_a_child_started_by_exec_is_killed_with_its_programs_and_replaced(by_exec: Running) -> None:
    app, worker = by_exec
    result = app.send_task("process_jobs.run_program", ("limited",), time_limit=SCALE)
    program = program_of(worker, "limited")
    with pytest.raises(TimeLimitExceeded):
        result.get(timeout=WAIT_S)
    eventually(lambda: not is_alive(program))
    index, name, _ = app.send_task("process_jobs.describe_process").get(timeout=WAIT_S)
    assert name == f"Worker-{index + 1}"


def test_usr1_logs_the_stack_of_a_task_in_a_child_started_by_exec(by_exec: Running) -> None:
    check_stacks(*by_exec)


def test_terminate_unwinds_a_task_in_a_child_started_by_exec(by_exec: Running) -> None:
    app, worker = by_exec
    result = app.send_task("process_jobs.run_program", ("terminated",))
    program = program_of(worker, "terminated")
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WAIT_S)
    assert lines(worker.folder / "terminated.unwound") == ["run"]
    eventually(lambda: not is_alive(program))


@pytest.mark.never_rerun
def test_the_programs_of_a_child_started_by_exec_end_with_a_killed_worker(tmp_path: Path) -> None:
    with running(tmp_path, "-c", "1", "--", "worker_start=exec") as (app, worker):
        app.send_task("process_jobs.run_program", ("program",))
        program = program_of(worker, "program")
        os.kill(worker.process.pid, signal.SIGKILL)
        eventually(lambda: not is_alive(program))


def test_a_child_started_by_exec_has_the_settings_of_config_and_of_custom_options(tmp_path: Path) -> None:
    (tmp_path / "more_settings.py").write_text("task_crash_limit = 7\n")
    (tmp_path / "regional.py").write_text(_REGIONAL)
    program = ("-m", "celeriac", "-A", "regional:app", "--config", "more_settings")
    options = ("-c", "1", "--region", "north", "--", "worker_start=exec")
    with running(tmp_path, *options, program=program) as (app, worker):
        region, crash_limit, imported_by, ran_in = app.send_task("describe").get(timeout=WAIT_S)
        assert (region, crash_limit) == ("north", 7)
        assert imported_by == ran_in != worker.process.pid


def test_a_worker_started_by_its_program_runs_tasks_when_exec_is_asked_for(tmp_path: Path) -> None:
    program = ("-c", "import process_jobs; process_jobs.app.worker_main()")
    with running(tmp_path, "-c", "1", "--", "worker_pool_start_method=spawn", program=program) as (app, worker):
        assert app.send_task("process_jobs.describe_process").get(timeout=WAIT_S) == [0, "Worker-1", True]
        (child,) = worker.children
        assert "celeriac.cli.spawned" in Path(f"/proc/{child}/cmdline").read_text()


def test_exec_is_refused_for_an_app_that_a_child_could_not_import(tmp_path: Path) -> None:
    program = ("-c", "import celeriac; raise SystemExit(celeriac.Celeriac('unnamed').worker_main())")
    worker = Worker(tmp_path, "-c", "1", "--", "worker_start=exec", program=program)
    try:
        assert worker.process.wait(WAIT_S) == 78
    finally:
        worker.kill_all()
    reason = (
        "worker_start or worker_pool_start_method asks for new interpreters"
        if FORK_IS_SAFE
        else 'only with worker_start="fork"'
    )
    assert reason in " ".join(worker.output().split())


@pytest.mark.parametrize("pool", ["prefork", pytest.param("asyncio", marks=pytest.mark.proof)])
def test_the_process_pools_of_a_task_end_with_its_child(tmp_path: Path, pool: str) -> None:
    with running(tmp_path, "-P", pool, "-c", "1", "--max-tasks-per-child", "1") as (app, _):
        helpers = app.send_task("process_jobs.use_process_pools").get(timeout=WAIT_S)
        eventually(lambda: not any(map(is_alive, helpers)))


@pytest.mark.parametrize("pool", ["prefork", "asyncio"])
def test_replacements_for_memory_cause_one_warning(tmp_path: Path, pool: str) -> None:
    with running(tmp_path, "-P", pool, "-c", "1", "--max-memory-per-child", "1000") as (app, worker):
        for _ in range(3):
            app.send_task("process_jobs.describe_process").get(timeout=WAIT_S)
        assert worker.output().count("KiB and worker_max_memory_per_child is 1000") == 1
