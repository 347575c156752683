"""Forking, ending and reaping processes."""

from __future__ import annotations

import errno
import logging
import os
import resource
import signal
import sys
import warnings
from collections.abc import Callable, Collection
from contextlib import suppress
from types import FrameType
from typing import NoReturn

from celeriac.runtime.fork import before_worker_fork

log = logging.getLogger("celeriac.worker")


def fork() -> int:
    """Call `os.fork` without its warning about threads. The caller must have handled threads started at import."""
    before_worker_fork()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def run_and_exit(body: Callable[[], int]) -> NoReturn:
    """Run `body` in a forked process, and exit with the code that it returns."""
    code = os.EX_SOFTWARE
    try:
        code = body()
    except SystemExit as exc:
        code = exit_code_of(exc)
    except BaseException as exc:  # noqa: BLE001 - logged, and the process ends
        log_fatal_error(exc)
    finally:
        exit_now(code)


def log_fatal_error(error: BaseException) -> None:
    """Log that this process ends because of `error`."""
    text = "the process is exiting because of an error: %s"
    log.critical(text, describe_error(error), exc_info=error, extra={"action": "process_failed"})


def exit_code_of(request: SystemExit) -> int:
    """Return the code with which the interpreter would exit."""
    return request.code if isinstance(request.code, int) else int(request.code is not None)


def ignore_signal(_signum: int, _frame: FrameType | None) -> None:
    """Do nothing. Unlike SIG_IGN, a handler is not inherited by the programs that user code starts."""


def exit_now(code: int) -> NoReturn:
    """Flush the standard streams and end this process, without running its exit handlers."""
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def exit_forked_task(raised: BaseException | None) -> NoReturn:
    """Exit a process that a task forked, with the exit code that corresponds to `raised`."""
    code = 0
    if isinstance(raised, SystemExit):
        code = exit_code_of(raised)
    elif isinstance(raised, (MemoryError, KeyboardInterrupt)):
        code = 1
    exit_now(code)


def try_reap(pid: int) -> int | None:
    """Reap a child process and return its wait status: None if it is still running, and 0 if it is unknown."""
    if not pid:
        return None
    try:
        done, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return 0
    return status if done else None


def exit_status(wait_status: int) -> str:
    """Describe how a process ended, given its status from `waitpid`."""
    if os.WIFSIGNALED(wait_status):
        number = os.WTERMSIG(wait_status)
        with suppress(ValueError):
            return f"signal {number} ({signal.Signals(number).name})"
        return f"signal {number}"
    return f"exit code {os.waitstatus_to_exitcode(wait_status)}"


def reap_orphans(own_pids: Collection[int]) -> None:
    """Reap the exited children of a process that adopts orphans, up to the first of `own_pids`."""
    with suppress(ChildProcessError):  # there are no children, or another thread has reaped this one
        while (found := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and found.si_pid not in own_pids:
            os.waitpid(found.si_pid, os.WNOHANG)


def send_signal(pid: int, signum: int) -> None:
    """Send a signal to a process, unless it has ended. A `pid` of 0 stands for no process."""
    if pid:
        with suppress(ProcessLookupError):
            os.kill(pid, signum)


def kill_group(leader_pid: int) -> None:
    """Kill the process group of a child, which holds the programs that its tasks have started."""
    with suppress(ProcessLookupError, PermissionError):  # it is empty, or only has processes of another user
        os.killpg(leader_pid, signal.SIGKILL)


def describe_error(error: BaseException) -> str:
    """Return an error's text. If a system resource ran out, add which limit to raise."""
    text = str(error) or type(error).__name__
    number = getattr(error, "errno", None)
    if number == errno.EMFILE:
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return f"{text}: a process may have {soft} open files here (RLIMIT_NOFILE); raise that limit with `ulimit -n`"
    if number == errno.EAGAIN:
        return f"{text}: the limit on processes (`ulimit -u`, or pids.max of a control group) may be reached"
    return text


def has_terminal() -> bool:
    """Return whether a standard stream is a terminal, and this process has not lost its controlling terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return any(os.isatty(descriptor) for descriptor in (0, 1, 2))
