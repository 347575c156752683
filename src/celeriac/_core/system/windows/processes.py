"""Starting, ending and reaping processes on Windows, with the same functions as on POSIX.

A *job object* is a set of processes that can be ended together. It replaces the process group of POSIX. `spawn` puts
each new process into two of them. One is its own, and also gets the programs that it starts. The other holds all
spawned processes. Windows ends those when the last handle of that job object is closed, and only this process has a
handle, so they die with it.

A *wait status* is the raw exit code of a process. The functions that have no meaning on Windows do nothing.
"""

from __future__ import annotations

import _winapi
import os
import sys
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from celeriac._core.system.readings import load_psutil, resident_bytes_of

if TYPE_CHECKING:
    import subprocess

assert sys.platform == "win32"

LIBRARIES_SURVIVE_FORK = False

_KILL = 9  # SIGKILL
_PROCESS_TERMINATE = 1
_CHILDREN_MAX = 200
"""`select` takes 512 sockets. A child needs one, and a pool gets further children while its tasks wait for others."""
_OWN_FAILURE = 0x2000_0001
"""The code with which a spawned process exits in place of 1.

``taskkill`` and the Task Manager end a process with the code 1, so the parent takes a real 1 to mean a kill.
"""


class _Spawned(NamedTuple):
    process: subprocess.Popen[bytes]
    job: int


_spawned: dict[int, _Spawned] = {}


def fork() -> int:
    """Raise OSError. Callers check `CAN_FORK`."""
    raise OSError("this system cannot fork")


def spawn(arguments: Sequence[str]) -> tuple[int, int]:
    """Start Python with these arguments, and return its process id and the descriptor of a socket to it.

    The new process gets the other end from `parent_descriptor`, which reads it from standard input. The process has a
    console process group of its own, so that Ctrl-C does not reach it.
    """
    import subprocess

    from celeriac._core.system.windows import channels, kernel

    # The python.exe of a virtual environment would start the interpreter as a further process, with another id.
    # So the interpreter is started directly, and the variable tells it which virtual environment to use.
    executable: str = getattr(sys, "_base_executable", sys.executable)
    environment = {**os.environ, **({} if executable == sys.executable else {"__PYVENV_LAUNCHER__": sys.executable})}

    # In place of a missing stream, as under pythonw.exe, Popen would pass a pipe on which every write fails.
    stdout, stderr = (
        None if _winapi.GetStdHandle(stream) else subprocess.DEVNULL
        for stream in (_winapi.STD_OUTPUT_HANDLE, _winapi.STD_ERROR_HANDLE)
    )

    ours, theirs = channels.socket_pair()
    with ours, theirs:
        process = subprocess.Popen(
            [executable, *arguments],
            stdin=subprocess.PIPE,
            stdout=stdout,
            stderr=stderr,
            env=environment,
            creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
        )

        assert process.stdin is not None
        # The process waits for its input, so it starts nothing before it is in the jobs, and exits if this fails.
        with process.stdin:
            handle = int(process._handle)  # type: ignore[attr-defined]  # noqa: SLF001 - there is no public one
            job = kernel.create_job(kills_on_close=False)
            for each in (_job_of_all(), job):
                kernel.assign_to_job(each, handle)
            process.stdin.write(theirs.share(process.pid))

        _spawned[process.pid] = _Spawned(process, job)
        threading.Thread(target=_report_exit, args=(process,), name="reaper", daemon=True).start()
        return process.pid, ours.detach()


@cache
def _job_of_all() -> int:
    from celeriac._core.system.windows import kernel

    return kernel.create_job(kills_on_close=True)


def _report_exit(process: subprocess.Popen[bytes]) -> None:
    from celeriac._core.system.windows.signals import Signals, post

    process.wait()
    post(os.getpid(), Signals.SIGCHLD)


def parent_descriptor() -> int:
    """In a process that `spawn` has started, return the socket to its parent. Call it once."""
    import socket

    shared = sys.stdin.buffer.read()
    if not shared:
        os._exit(1)  # the parent has died
    return socket.fromshare(shared).detach()


def exit_spawned(code: int) -> NoReturn:
    """End a process that `spawn` has started, so that `exit_code` can tell this from a kill."""
    os._exit(_OWN_FAILURE if code == 1 else code)


def try_reap(pid: int) -> int | None:
    """Reap a process of `spawn` and return its wait status: None if it is still running, and 0 if it is unknown."""
    if pid not in _spawned:
        return 0 if pid else None
    status = _spawned[pid].process.poll()
    if status is not None:
        if status:
            # A process that has failed may have left programs running. They can be killed only while its job is known.
            kill_group(pid)
        _winapi.CloseHandle(_spawned.pop(pid).job)
    return status


def reap(pid: int) -> int:
    """Wait until a process of `spawn` has ended, reap it and return its wait status, or 0 if it is unknown."""
    if pid in _spawned:
        _spawned[pid].process.wait()
    return try_reap(pid) or 0


def exit_code(wait_status: int) -> int:
    """Return the code with which a process has exited, or a negative number if it was killed or has crashed."""
    if wait_status == _OWN_FAILURE:
        return 1
    return -1 if wait_status == 1 or wait_status > 0xFF else wait_status


def exit_status(wait_status: int) -> str:
    """Describe how a process ended, given its status from `try_reap`."""
    from celeriac._core.system.windows.signals import SIGNALLED, Signals

    with suppress(ValueError):
        signum = Signals(wait_status - SIGNALLED)
        return f"signal {signum.value} ({signum.name})"
    code = 1 if wait_status == _OWN_FAILURE else wait_status
    return f"exit code {code}" if code <= 0xFFFF else f"exit code {code:#x}"


def send_signal(pid: int, signum: int) -> None:
    """Send a signal to a process, unless it has ended. A `pid` of 0 stands for no process."""
    from celeriac._core.system.windows.signals import IGNORED_BY_DEFAULT, SIGNALLED, post

    # `post` delivers the signal if the process has set any handler. Otherwise, and always for SIGKILL, the signal has
    # its default effect: it is ignored, or it ends the process.
    if not pid or (signum != _KILL and post(pid, signum)) or signum in IGNORED_BY_DEFAULT:
        return
    with suppress(OSError):  # it has ended
        handle = _winapi.OpenProcess(_PROCESS_TERMINATE, False, pid)
        try:
            _winapi.TerminateProcess(handle, SIGNALLED + signum)
        finally:
            _winapi.CloseHandle(handle)


def kill_group(leader_pid: int) -> None:
    """Kill a process of `spawn` and the programs that it has started."""
    from celeriac._core.system.windows import kernel
    from celeriac._core.system.windows.signals import SIGNALLED

    if leader_pid in _spawned:
        kernel.terminate_job(_spawned[leader_pid].job, SIGNALLED + _KILL)


def is_running(pid: int) -> bool:
    """Return whether a process exists and has not ended."""
    try:
        handle = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, pid)
    except OSError as exc:
        return isinstance(exc, PermissionError)
    try:
        return _winapi.WaitForSingleObject(handle, 0) == _winapi.WAIT_TIMEOUT
    finally:
        _winapi.CloseHandle(handle)


def describe_error(error: BaseException) -> str:
    """Return an error's text."""
    return str(error) or type(error).__name__


def has_terminal() -> bool:
    """Return whether a standard stream is a console."""
    return any(os.isatty(descriptor) for descriptor in (0, 1, 2))


def resident_bytes() -> int:
    """Return the size of the working set in bytes, or 0 without psutil."""
    return resident_bytes_of(os.getpid()) or 0


def open_resident_bytes() -> Callable[[], int]:
    """Return a `resident_bytes` that is cheap enough for every task."""
    psutil = load_psutil()
    if psutil is None:
        return resident_bytes
    process = psutil.Process()
    return lambda: int(process.memory_info().rss)


def resource_usage() -> dict[str, float]:
    """Return those fields of getrusage(2), less ``ru_``, that have a counterpart."""
    times = os.times()
    usage = {"utime": times.user, "stime": times.system}
    if psutil := load_psutil():
        memory = psutil.Process().memory_info()
        usage["maxrss"] = getattr(memory, "peak_wset", memory.rss) // 1024
    return usage


def descriptor_shortage(children: int) -> str | None:
    """Return why a node cannot have this many children and what to do about it, or None if it can."""
    if children <= _CHILDREN_MAX:
        return None
    return f"a worker can have {_CHILDREN_MAX} processes on this system, not {children}: start more workers"


def signal_thread(_pid: int, _native_id: int, _signum: int) -> bool:
    """Return False, because a thread cannot be signalled."""
    return False


def _never() -> bool:
    return False


adopts_orphans = is_root = _never


def listening_descriptors() -> list[int]:
    """Return no listening sockets, because a spawned process does not inherit them."""
    return []


def _do_nothing(*_arguments: int | str | Collection[int]) -> None:
    pass


adopt_orphans = die_with_parent = kill_group_with_writer = name_process = prefer_for_oom = _do_nothing
raise_descriptor_limit = reap_orphans = _do_nothing
