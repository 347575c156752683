"""Helpers for worker processes: forking, exiting, signals, resource limits and memory usage."""

from __future__ import annotations

import errno
import importlib
import logging
import os
import resource
import signal
import sys
import threading
import warnings
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache
from types import FrameType
from typing import Any, NoReturn

from celeriac.model.errors import ImproperlyConfigured
from celeriac.runtime.fork import before_worker_fork
from celeriac.runtime.system import resident_bytes, thread_count

log = logging.getLogger("celeriac.worker")

_DESCRIPTORS_NODE = 48
"""Open files that a node needs apart from children and wakeups: about thirty, plus a margin."""
_DESCRIPTORS_CHILD = 2

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)


def fork() -> int:
    """Call `os.fork` without its warning about threads. The caller must have handled threads started at import."""
    before_worker_fork()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def run_and_exit(body: Callable[[], int]) -> NoReturn:
    """Run `body` in a forked process, and exit with the code that it returns."""
    code = 70
    try:
        code = body()
    except SystemExit as exc:
        code = exit_code_of(exc)
    except BaseException as exc:
        log.critical(
            "the process is exiting because of an error: %s",
            describe_error(exc),
            exc_info=True,
            extra={"action": "process_failed"},
        )
    finally:
        exit_now(code)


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


def reap_orphans(own_pids: Collection[int]) -> None:
    """Reap the exited children of a process that adopts orphans, up to the first of `own_pids`."""
    with suppress(ChildProcessError):  # there are no children, or another thread has reaped this one
        while (found := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and found.si_pid not in own_pids:
            os.waitpid(found.si_pid, os.WNOHANG)


def kill_group(leader_pid: int) -> None:
    """Kill the process group of a child, which holds the programs that its tasks have started."""
    with suppress(ProcessLookupError, PermissionError):  # it is empty, or only has processes of another user
        os.killpg(leader_pid, signal.SIGKILL)


def adopt_multiprocessing(name: str, index: int | None = None) -> None:
    """Make a forked process look to `multiprocessing`, and to billiard if it is in use, like one that they started.

    This runs the hooks of ``register_after_fork``, and sets the `name` and `index` of ``current_process()``.
    """
    importlib.import_module("multiprocessing.process")  # a task may import it later
    for package in ("multiprocessing", "billiard"):
        process: Any = sys.modules.get(f"{package}.process")
        util: Any = sys.modules.get(f"{package}.util")
        if process is not None:
            current = process.current_process()
            current.name = name
            if index is not None:
                current.index, current._identity = index, (index + 1,)  # noqa: SLF001 - read by applications
            process._children = set()  # noqa: SLF001 - those of the main process
        if util is not None:
            util._finalizer_registry.clear()  # noqa: SLF001 - as above
            util._run_after_forkers()  # noqa: SLF001 - there is no public equivalent


def thread_names() -> list[str]:
    """Return the names of all other threads, including native threads unknown to Python."""
    names = [thread.name for thread in threading.enumerate() if thread is not threading.current_thread()]
    native = thread_count() - 1
    names.extend(f"native thread {number}" for number in range(1, native - len(names) + 1))
    return names


def require_descriptors(children: int) -> None:
    """Raise ImproperlyConfigured if the limit on open files is too low for a node with this many children."""
    needed = _DESCRIPTORS_NODE + _DESCRIPTORS_CHILD * children
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most != resource.RLIM_INFINITY and most < needed:
        raise ImproperlyConfigured(
            f"a process may have {most} open files here (RLIMIT_NOFILE), and a worker of {children} slots needs {needed}: "
            "raise the hard limit (`ulimit -Hn`, LimitNOFILE= of a service), or give fewer slots with -c"
        )


@cache
def reset_signals_in_forks() -> None:
    """Give the processes that tasks fork the signal handling of a plain Python program. Idempotent.

    With the worker's handlers they would survive `multiprocessing.Process.terminate`, which `Pool.__exit__` waits for.
    Handlers that a task has installed are kept.
    """
    signals = (*STOP_SIGNALS, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH, signal.SIGVTALRM)
    forking = threading.local()

    def block() -> None:
        # Python would discard a signal that reaches the new process before its handlers are reset.
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def reset() -> None:
        for signum in signals:
            if str(getattr(signal.getsignal(signum), "__module__", "")).startswith("celeriac."):
                signal.signal(signum, signal.default_int_handler if signum == signal.SIGINT else signal.SIG_DFL)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


def release_descriptors(descriptors: Collection[int]) -> None:
    """Close what these descriptors refer to. Their numbers stay taken, because objects still own them."""
    null = os.open(os.devnull, os.O_RDWR)
    for fd in descriptors:
        os.dup2(null, fd, inheritable=False)
    os.close(null)


def raise_descriptor_limit() -> None:
    """Raise the soft limit on open files to the hard limit. Child sockets and queue wakeups each take one."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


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


_SAMPLES_MAX = 1000
"""Number of recent memory samples to keep."""
_UNITS = ("B", "kB", "MB", "GB", "TB")
_STEP = 1024


def format_size(size: float) -> str:
    """Format a number of bytes, for example as ``52.27MB``."""
    for unit in _UNITS[:-1]:
        if size < _STEP:
            return f"{size:.2f}".rstrip("0").rstrip(".") + unit
        size /= _STEP
    return f"{size:.2f}{_UNITS[-1]}"


class MemoryUse:
    """Memory usage samples, taken on request by remote control."""

    def __init__(self) -> None:
        self._samples: deque[int] = deque(maxlen=_SAMPLES_MAX)

    def sample(self) -> str:
        """Record the current resident set size and return it formatted."""
        size = resident_bytes()
        self._samples.append(size)
        return format_size(size)

    def dump(self, count: int) -> str:
        """Return a report of the last `count` samples, oldest first, followed by the current size."""
        kept = list(self._samples)[-count:] if count else []
        lines = [f"- rss (sample): {format_size(size)}." for size in kept]
        return "\n".join([*lines, f"- rss (end): {format_size(resident_bytes())}.", ""])
