"""What the processes of a worker ask of the kernel. Each call does nothing where the system lacks it.

How much memory this process takes, for those who ask from afar.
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

log = logging.getLogger("celeriac.worker")

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_OOM_SCORE_CHILD = 300
"""Of all processes of a worker, the kernel shall take the one that runs a task when memory ends."""

_DESCRIPTORS_NODE = 48
"""Open files of a node without children and doorbells: about thirty, and some to spare."""
_DESCRIPTORS_CHILD = 2
_SHARED_MEMORY = "/dev/shm"  # noqa: S108 - only for files without a name

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)

_libc = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None


def die_with_parent(parent_pid: int) -> None:
    """Let the kernel kill this process when its parent dies; end now if that has happened already."""
    if _libc is not None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent_pid:
        os._exit(1)


def fork() -> int:
    """`os.fork` without the warning about threads: the caller has dealt with those that the app's import started."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def run_and_exit(body: Callable[[], int]) -> NoReturn:
    """In a forked process: run `body`, and exit with the code that it returns."""
    code = 70
    try:
        code = body()
    except SystemExit as exc:
        code = exc.code if isinstance(exc.code, int) else 1
    except BaseException as exc:
        log.critical("the process ends on an error: %s", why(exc), exc_info=True, extra={"action": "process_failed"})
    finally:
        exit_now(code)


def exit_now(code: int) -> NoReturn:
    """Flush the standard streams and end this process, without running its exit handlers."""
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def exit_copy(raised: BaseException | None) -> NoReturn:
    """End a process that a task forked, with the exit code that it asked for."""
    code = 0
    if isinstance(raised, SystemExit):
        code = raised.code if isinstance(raised.code, int) else int(raised.code is not None)
    elif isinstance(raised, (MemoryError, KeyboardInterrupt)):
        code = 1
    exit_now(code)


def name_process(name: str) -> None:
    """Show this name (at most 15 bytes) in process listings."""
    if _libc is not None:
        _libc.prctl(_PR_SET_NAME, name.encode()[:15], 0, 0, 0)


def prefer_for_oom() -> None:
    """Make this process the kernel's first choice among its relatives when memory runs out."""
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


def reaped(pid: int) -> int | None:
    """The wait status of a child process that has ended, or None; 0 for one that is not known any more."""
    if not pid:
        return None
    try:
        done, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return 0
    return status if done else None


def thread_names() -> list[str]:
    """Names of the threads other than the calling one; native threads that Python does not know of count too."""
    names = [thread.name for thread in threading.enumerate() if thread is not threading.current_thread()]
    try:
        native = len(os.listdir("/proc/self/task")) - 1
    except OSError:
        native = len(names)
    names.extend(f"native thread {number}" for number in range(1, native - len(names) + 1))
    return names


def require_descriptors(children: int) -> None:
    """Raise ImproperlyConfigured if a node cannot have the open files that so many children take."""
    needed = _DESCRIPTORS_NODE + _DESCRIPTORS_CHILD * children
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most != resource.RLIM_INFINITY and most < needed:
        raise ImproperlyConfigured(
            f"a process may have {most} open files here (RLIMIT_NOFILE), and a worker of {children} slots needs {needed}: "
            "raise the hard limit (`ulimit -Hn`, LimitNOFILE= of a service), or give fewer slots with -c"
        )


def ignore_stops() -> None:
    """From now on only the end of this process is left: one more signal must not change its exit code, as it would
    while the interpreter ends, when Python's own handlers are gone."""
    for signum in STOP_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)


def raise_descriptor_limit() -> None:
    """Let this process open as many files as it may: sockets of children and doorbells of queues take one each."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def why(error: BaseException) -> str:
    """An error in words; where the system has run out of something, with the limit to raise."""
    text = str(error) or type(error).__name__
    number = getattr(error, "errno", None)
    if number == errno.EMFILE:
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return f"{text}: a process may have {soft} open files here (RLIMIT_NOFILE); raise that limit with `ulimit -n`"
    if number == errno.EAGAIN:
        return f"{text}: the limit on processes (`ulimit -u`, or pids.max of a control group) may be reached"
    return text


_KEPT_MAX = 1000
"""So many samples are kept, the newest."""
_UNITS = ("B", "kB", "MB", "GB", "TB")
_STEP = 1024


def resident_bytes() -> int:
    """What is in memory now; where the system does not tell, the most that ever was."""
    try:
        pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    except (OSError, ValueError, IndexError):
        most = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return most if sys.platform == "darwin" else most * _STEP
    return pages * resource.getpagesize()


def shown(size: float) -> str:
    """For people, such as ``52.27MB``."""
    for unit in _UNITS[:-1]:
        if size < _STEP:
            return f"{size:.2f}".rstrip("0").rstrip(".") + unit
        size /= _STEP
    return f"{size:.2f}{_UNITS[-1]}"


class MemoryUse:
    """Samples taken when somebody asks."""

    def __init__(self) -> None:
        self._samples: deque[int] = deque(maxlen=_KEPT_MAX)

    def sample(self) -> str:
        """How much it is now; it is kept."""
        size = resident_bytes()
        self._samples.append(size)
        return shown(size)

    def dump(self, count: int) -> str:
        """Up to `count` of those that were taken, oldest first, and how much it is now."""
        kept = list(self._samples)[-count:] if count else []
        lines = [f"- rss (sample): {shown(size)}." for size in kept]
        return "\n".join([*lines, f"- rss (end): {shown(resident_bytes())}.", ""])
