"""Starting Python processes, and keeping their logs for the report of a failed test.

Imports are most of the cost of a test's worker, command or program. With CPython on Linux, these are therefore forked
from `fork_server.py`, which has done the imports already. With ``CELERIAC_TEST_FORK=0`` every process is a new interpreter.
"""

from __future__ import annotations

import atexit
import json
import os
import re
import selectors
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, BinaryIO

from support.paths import AS_MACOS, IS_AS_MACOS, SHIM_PYTHON, celery_python
from support.waiting import SCALE

_IS_CPYTHON_ON_LINUX = sys.platform == "linux" and sys.implementation.name == "cpython"
_CAN_FORK = _IS_CPYTHON_ON_LINUX and os.environ.get("CELERIAC_TEST_FORK") != "0"
_TIMEOUT_S = 60 * SCALE
_POLL_S = 0.02
_CELERIAC_MODULES = (
    "celeriac._core.monitoring.history",
    "celeriac.adapters.amqp.broker",
    "celeriac.adapters.amqp.rpc.backend",
    "celeriac.adapters.base.scope",
    "celeriac.adapters.redis.backend",
    "celeriac.adapters.redis.broker",
    "celeriac.adapters.sqlite.backend",
    "celeriac.adapters.sqlite.broker",
    "celeriac.adapters.sqlite.transfer",
    "celeriac.app.base",
    "celeriac.app.builtins",
    "celeriac.app.control",
    "celeriac.app.exports",
    "celeriac.app.worker",
    "celeriac.app.worker_options",
    "celeriac.cli.commands.worker",
    "celeriac.cli.program",
    "celeriac.cli.streams",
    "celeriac.operations",
    "celeriac.worker.child.main",
    "celeriac.worker.node.build",
    "celeriac.worker.start",
    "concurrent.futures.thread",
    "ctypes",
    "encodings.ascii",
    "encodings.idna",
    "importlib.metadata",
    "multiprocessing.process",
    "psutil",
    "rich.console",
    "rich.table",
    "ssl",
)
"""None of these may import asyncio, since a worker looks whether the app has done that."""
_CELERY_MODULES = (
    "celery.app.amqp",
    "celery.apps.worker",
    "celery.backends.redis",
    "celery.bin.celery",
    "celery.worker.consumer",
    "kombu.transport.redis",
)
_MODULES_BY_PYTHON = {
    sys.executable: _CELERIAC_MODULES,
    str(SHIM_PYTHON): ("celery", "celery.app.base", *_CELERIAC_MODULES),
    str(celery_python()): _CELERY_MODULES,
}
"""What the fork server imports. Any other interpreter is always started anew."""
_SQL_MODULES = ("celeriac.adapters.sql.backend", "celeriac.adapters.sql.broker", "psycopg")
_SQL_DATABASE = re.compile(r"(postgresql|mysql)[+\w]*://|django\.db\.backends")
_DJANGO_MODULES = (
    "django.core.management",
    "django.db.backends.base.base",
    "django.db.backends.base.schema",
    "django.db.migrations",
    "django.db.migrations.autodetector",
    "django.db.models",
    "django.db.models.sql.compiler",
    "django.template.defaulttags",
    "django.urls",
    "django.utils.log",
    "django.views.debug",
    "django.views.generic",
)
_ASYNCIO_MODULES = (
    "celeriac._core.execution.thread_calls",
    "celeriac._core.pools.asyncio",
    "celeriac._features.durable.run",
)
_IMPORTS_ASYNCIO = re.compile(r"^import asyncio$", re.MULTILINE)
_DEPENDS_ON_IMPORTS = re.compile(r"gevent|eventlet|sys\.modules|sys\.meta_path|^pytest$")
"""Signs that a program patches, lists or rewrites modules, so that nothing may be imported before it."""
_READ_AT_STARTUP = re.compile(r"PYTHON(?!PATH)|LANG|LC_|LD_|C_FORCE_ROOT|AUTOSCALE_KEEPALIVE|REMAP_SIGTERM")
"""The variables that the interpreter or an imported module reads only once. Each set of values has its own server."""
_LOG_LINES_MAX = 100

_logs: dict[Process, Path] = {}


class _ForkServer:
    """The connection to one fork server, which ends with this process."""

    def __init__(self, python: str, modules: tuple[str, ...], variables: frozenset[tuple[str, str]]) -> None:
        self._lock = threading.Lock()
        self._socket, server_socket = socket.socketpair()
        self._socket.settimeout(_TIMEOUT_S)
        program = Path(__file__).with_name("fork_server.py")
        with server_socket:
            self._process = subprocess.Popen(
                [python, program, str(server_socket.fileno()), *modules],
                env=dict(variables),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[server_socket.fileno()],
                start_new_session=True,
            )
        atexit.register(self._close, os.getpid())

    def request(self, **fields: Any) -> Any:
        with self._lock:
            self._socket.sendall(f"{json.dumps(fields, default=os.fspath)}\n".encode())
            reply = self._socket.recv(64)
        assert reply, "the fork server has ended; its error is in the captured stderr"
        return json.loads(reply)

    def _close(self, owner_pid: int) -> None:
        if os.getpid() != owner_pid:  # a test has forked
            return
        self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._process.wait(_TIMEOUT_S)


_fork_server = cache(_ForkServer)


class ForkedProcess:
    """A child of a fork server, with the usual methods of `subprocess.Popen`. Only `start_with_pipes` gives it pipes."""

    stdin: BinaryIO | None = None
    stdout: BinaryIO | None = None

    def __init__(self, server: _ForkServer, pid: int) -> None:
        self._server = server
        self._lock = threading.Lock()
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with self._lock:
            if self.returncode is None:
                self.returncode = self._server.request(poll=self.pid)
        return self.returncode

    def wait(self, timeout: float = _TIMEOUT_S) -> int:
        deadline = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(_POLL_S)
        return code

    def send_signal(self, signum: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, signum)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


Process = ForkedProcess | subprocess.Popen


def start_python(
    arguments: Sequence[str],
    *,
    cwd: Path,
    log: Path,
    env: Mapping[str, str] | None = None,
    python: str | Path = sys.executable,
    new_interpreter: bool = False,
) -> Process:
    """Start Python in a new session, or on Windows in a new process group. The caller has to end it.

    Args:
        arguments: The command line after ``python``.
        cwd: The working directory.
        log: The file to which stdout and stderr are appended.
        env: The whole environment. Defaults to that of this process.
        python: The interpreter.
        new_interpreter: Do not fork. Tests of startup, imports and memory need that.
    """
    process = _start([python, *arguments], cwd, env, (Path(os.devnull), log, log), new_interpreter)
    _logs[process] = log
    return process


def run_python(
    arguments: Sequence[str],
    *,
    cwd: Path,
    env: Mapping[str, str] | None = None,
    python: str | Path = sys.executable,
    input: str = "",  # noqa: A002 - as in `subprocess.run`
    timeout_s: float = _TIMEOUT_S,
    new_interpreter: bool = False,
) -> subprocess.CompletedProcess[str]:
    """Run Python to its end with `input` as its stdin. The other arguments are those of `start_python`.

    Raises:
        subprocess.TimeoutExpired: It ran for longer than `timeout_s`, and was killed.
    """
    command = [python, *arguments]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        stdin, stdout, stderr = (Path(folder, name) for name in ("stdin", "stdout", "stderr"))
        stdin.write_text(input)
        process = _start(command, cwd, env, (stdin, stdout, stderr), new_interpreter)
        try:
            code = process.wait(timeout_s)
        except BaseException:
            process.kill()
            process.wait(_TIMEOUT_S)
            print(stdout.read_text(), stderr.read_text())
            raise
        return subprocess.CompletedProcess(command, code, stdout.read_text(), stderr.read_text())


def start_with_pipes(
    arguments: Sequence[str], *, cwd: Path, log: Path, env: Mapping[str, str], python: str | Path = sys.executable
) -> Process:
    """Like `start_python`, but `log` gets only stderr. The process has the pipes `stdin` and `stdout`, to be closed."""
    command = [python, *arguments]
    if not _CAN_FORK:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with log.open("ab") as stderr:
            return subprocess.Popen(command, cwd=cwd, env=env, stderr=stderr, start_new_session=True, **pipes)

    # A fork server's child inherits nothing from this process, so it opens its ends through /proc.
    child_stdin, stdin = os.pipe()
    stdout, child_stdout = os.pipe()
    descriptors = Path(f"/proc/{os.getpid()}/fd")
    streams = (descriptors / str(child_stdin), descriptors / str(child_stdout), log)
    process = _start(command, cwd, env, streams, new_interpreter=False)
    os.close(child_stdin)
    os.close(child_stdout)

    _logs[process] = log
    process.stdin = os.fdopen(stdin, "wb")
    process.stdout = os.fdopen(stdout, "rb")
    return process


def run_on_terminal(arguments: Sequence[str], *, cwd: Path, env: Mapping[str, str]) -> tuple[int, bytes]:
    """Run Python to its end with a terminal as its stdout and stderr. Return its exit code and what it has printed."""
    with ExitStack() as stack:
        reader, writer = os.openpty()
        stack.callback(os.close, reader)
        stack.callback(os.close, writer)

        terminal = Path(os.ttyname(writer))
        streams = (Path(os.devnull), terminal, terminal)
        process = _start([sys.executable, *arguments], cwd, env, streams, new_interpreter=False)
        stack.callback(process.kill)

        selector = stack.enter_context(selectors.DefaultSelector())
        selector.register(reader, selectors.EVENT_READ)
        printed = b""
        while True:
            code = process.poll()  # before the read, so that nothing is printed after the last one
            if selector.select(_POLL_S):
                printed += os.read(reader, 4096)
            elif code is not None:
                return code, printed


def with_sitecustomize(folder: Path, program: str, *, keeps_system: bool = True) -> dict[str, str]:
    """Return the variables with which every new interpreter runs `program` first.

    Args:
        folder: Where the program is saved.
        program: The source code.
        keeps_system: Also run the program of `make test-as-macos`, if that is in effect. Python runs only one.
    """
    if keeps_system and IS_AS_MACOS:
        program = (AS_MACOS / "sitecustomize.py").read_text() + program
    (folder / "site").mkdir()
    (folder / "site" / "sitecustomize.py").write_text(program)
    return {"PYTHONPATH": os.pathsep.join([str(folder / "site"), *filter(None, [os.environ.get("PYTHONPATH")])])}


def log_tails() -> dict[Path, str]:
    """Return the last lines of the log of each process that `start_python` has started."""
    lines = {log: log.read_text(errors="replace").splitlines() for log in _logs.values() if log.exists()}
    return {log: "\n".join(lines[log][-_LOG_LINES_MAX:]) for log in lines}


def forget_ended() -> None:
    """Leave the processes that have ended out of `log_tails` from now on."""
    for process in list(_logs):
        if process.returncode is not None:
            del _logs[process]


def _start(
    command: Sequence[str | Path],
    cwd: Path,
    env: Mapping[str, str] | None,
    streams: tuple[Path, Path, Path],
    new_interpreter: bool,
) -> Process:
    python, *arguments = map(str, command)
    env = dict(os.environ if env is None else env)
    with streams[0].open("rb") as stdin, streams[1].open("ab") as stdout, streams[2].open("ab") as stderr:
        if new_interpreter or not _may_fork(python, arguments, cwd, env):
            return subprocess.Popen(
                command,
                cwd=cwd,
                env=env,
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
                creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
            )
    server = _server_for(python, arguments, cwd, env)
    paths = [stream.absolute() for stream in streams]
    pid = server.request(arguments=arguments, cwd=Path(cwd).absolute(), env=env, streams=paths)
    return ForkedProcess(server, pid)


def _may_fork(python: str, arguments: list[str], cwd: Path, env: Mapping[str, str]) -> bool:
    """Return whether a forked process would behave like a new interpreter."""
    if not _CAN_FORK or python not in _MODULES_BY_PYTHON:
        return False
    if "LD_PRELOAD" in env:
        return False
    # The shim's server has imported `celery`, which changes Celeriac. This command line does not ask for that.
    if python == str(SHIM_PYTHON) and arguments[:2] == ["-m", "celeriac"]:
        return False
    texts = [*arguments, *env.values()]
    script = Path(cwd, arguments[0])
    if script.is_file():
        texts.append(script.read_text())
    elif arguments[0] not in ("-m", "-c"):
        return False
    if any(map(_DEPENDS_ON_IMPORTS.search, texts)):
        return False
    return not any(Path(folder, "sitecustomize.py").exists() for folder in env.get("PYTHONPATH", "").split(os.pathsep))


def _server_for(python: str, arguments: list[str], cwd: Path, env: Mapping[str, str]) -> _ForkServer:
    modules = _MODULES_BY_PYTHON[python]
    if python == sys.executable:
        modules += _libraries_of(arguments, cwd, env)

    variables = frozenset((name, value) for name, value in env.items() if _READ_AT_STARTUP.match(name))
    return _fork_server(python, modules, variables)


def _libraries_of(arguments: list[str], cwd: Path, env: Mapping[str, str]) -> tuple[str, ...]:
    """Return the costly modules that a program is going to import. Each combination needs a server of its own."""
    source = _source_of_app(arguments, cwd)
    modules = ()
    if any(map(_SQL_DATABASE.search, [source, *arguments, *env.values()])):
        modules += _SQL_MODULES
    if "DJANGO_SETTINGS_MODULE" in env or Path(cwd, "manage.py").exists():
        modules += _DJANGO_MODULES

    # SQLAlchemy and Django import it too.
    if modules or _IMPORTS_ASYNCIO.search(source):
        modules += _ASYNCIO_MODULES
    return modules


def _source_of_app(arguments: list[str], cwd: Path) -> str:
    """Return the text of ``jobs.py`` for a command line with ``-A jobs``, and that of a Django project's settings."""
    files = [Path(cwd, f"{value}.py") for option, value in pairwise(arguments) if option == "-A"]
    if Path(cwd, "manage.py").exists():
        files += Path(cwd).glob("*/settings.py")
    return "".join(file.read_text(errors="replace") for file in files if file.is_file())
