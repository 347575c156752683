"""Operating system helpers for worker processes: forking, exiting, resource limits and memory usage.

A helper does nothing on a system that lacks the feature it needs.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import resource
import signal
import sys
import tempfile
import threading
import warnings
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from celeriac.model.errors import ImproperlyConfigured
from celeriac.runtime.fork import after_fork

log = logging.getLogger("celeriac.worker")

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_OOM_SCORE_CHILD = 300
"""Makes the kernel kill a process that runs tasks, rather than the node or main process, when memory runs out."""

_DESCRIPTORS_NODE = 48
"""Open files that a node needs apart from children and wakeups: about thirty, plus a margin."""
_DESCRIPTORS_CHILD = 2
_SHARED_MEMORY = "/dev/shm"  # noqa: S108 - only for files without a name

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)

_libc = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None


def die_with_parent(parent_pid: int) -> None:
    """Have the kernel kill this process when its parent dies. Exit now if the parent is already dead."""
    if _libc is not None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent_pid:
        os._exit(1)


def fork() -> int:
    """Call `os.fork` without its warning about threads. The caller must have handled threads started at import."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def run_and_exit(body: Callable[[], int]) -> NoReturn:
    """Run `body` in a forked process, and exit with the code that it returns."""
    code = 70
    try:
        code = body()
    except SystemExit as exc:
        code = exc.code if isinstance(exc.code, int) else 1
    except BaseException as exc:
        log.critical(
            "the process is exiting because of an error: %s",
            describe_error(exc),
            exc_info=True,
            extra={"action": "process_failed"},
        )
    finally:
        exit_now(code)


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
        code = raised.code if isinstance(raised.code, int) else int(raised.code is not None)
    elif isinstance(raised, (MemoryError, KeyboardInterrupt)):
        code = 1
    exit_now(code)


def name_process(name: str) -> None:
    """Set the name shown in process listings, truncated to 15 bytes."""
    if _libc is not None:
        _libc.prctl(_PR_SET_NAME, name.encode()[:15], 0, 0, 0)


def prefer_for_oom() -> None:
    """Make this process the OOM killer's first choice among the worker's processes."""
    try:
        Path("/proc/self/oom_score_adj").write_text(str(_OOM_SCORE_CHILD), encoding="ascii")
    except OSError:
        return


def anonymous_file(name: str) -> int:
    """Return the descriptor of an empty file that has no path, for memory shared between processes."""
    if hasattr(os, "memfd_create"):  # missing from builds against an old C library, such as conda-forge's
        return os.memfd_create(name)
    folder = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None
    with tempfile.TemporaryFile(prefix=name, dir=folder) as file:
        return os.dup(file.fileno())


def try_reap(pid: int) -> int | None:
    """Reap a child process and return its wait status: None if it is still running, and 0 if it is unknown."""
    if not pid:
        return None
    try:
        done, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return 0
    return status if done else None


def thread_names() -> list[str]:
    """Return the names of all other threads, including native threads unknown to Python."""
    names = [thread.name for thread in threading.enumerate() if thread is not threading.current_thread()]
    try:
        native = len(os.listdir("/proc/self/task")) - 1
    except OSError:
        native = len(names)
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


def let_forks_be_terminated() -> None:
    """Give SIGTERM its default action in processes that tasks fork. Call it after installing the worker's handler.

    They would inherit that handler and survive `multiprocessing.Process.terminate`, which `Pool.__exit__` waits for.
    """
    ours = signal.getsignal(signal.SIGTERM)

    def reset() -> None:
        if signal.getsignal(signal.SIGTERM) is ours:  # a task may have installed its own
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    after_fork(reset)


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


def resident_bytes() -> int:
    """Return the resident set size in bytes, or its peak if the system does not report the current value."""
    try:
        pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    except (OSError, ValueError, IndexError):
        most = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return most if sys.platform == "darwin" else most * _STEP
    return pages * resource.getpagesize()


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
