"""Exit codes, pid files, signals, users and other process utilities."""

from __future__ import annotations

import atexit
import errno
import os
import platform
import signal
import sys
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from multiprocessing import current_process
from pathlib import Path
from platform import python_implementation as pyimplementation
from typing import Any

from billiard.compat import close_open_fds, get_fdmax
from billiard.util import set_pdeathsig as _set_pdeathsig

from celeriac._core.system import daemons
from celeriac._core.system.processes import is_running
from celeriac.cli.failure import EXIT_CANNOT_CREATE as EX_CANTCREAT
from celeriac.cli.failure import EXIT_FAILED as EX_FAILURE
from celeriac.cli.failure import EXIT_UNAVAILABLE as EX_UNAVAILABLE
from celery.local import try_import

EX_OK, EX_USAGE = 0, 64
SYSTEM = platform.system()
IS_WINDOWS, IS_macOS = SYSTEM == "Windows", SYSTEM == "Darwin"
SIGNAMES = set(signal.Signals.__members__)
SIGMAP = {number: number.name for number in signal.Signals}
PIDFILE_FLAGS, PIDFILE_MODE = os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644

C_FORCE_ROOT = os.environ.get("C_FORCE_ROOT", "")
"""Whether a worker that accepts pickle may run as root. Applications may assign to it before the worker starts."""


def isatty(fh: Any) -> bool:
    """Return whether a file is a terminal."""
    return bool(getattr(fh, "isatty", bool)())  # without the method, `bool()` gives False


def fd_by_path(paths: Iterable[str]) -> list[int]:
    """Return this process's file descriptors that are open on these files."""
    wanted = [Path(path).stat() for path in paths if Path(path).exists()]
    found = []
    for name in os.listdir("/dev/fd"):
        with suppress(OSError):  # the descriptor of the listing itself is closed by now
            if any(os.path.samestat(os.fstat(int(name)), stat) for stat in wanted):
                found.append(int(name))
    return sorted(found)


def get_errno_name(n: str | int) -> int:
    """Return the error number for a name such as ``ENOENT``. A number is returned unchanged."""
    return getattr(errno, n) if isinstance(n, str) else n


@contextmanager
def ignore_errno(*errnos: str | int, types: tuple[type[BaseException], ...] = (Exception,)) -> Generator[None]:
    """Suppress the errors of these `types` that have one of these error numbers or names."""
    try:
        yield
    except types as exc:
        if getattr(exc, "errno", None) not in set(map(get_errno_name, errnos)):
            raise


class LockFailed(Exception):
    """A pid file could not be created."""


class Pidfile:
    """A file that holds this process's id between `acquire` and `release`, or within a ``with`` block."""

    def __init__(self, path: str) -> None:
        self.path = str(Path(path).absolute())

    def acquire(self) -> Pidfile:
        """Create the file. Raises `LockFailed` if it exists or cannot be written."""
        try:
            self.write_pid()
        except OSError as exc:
            raise LockFailed(str(exc)) from exc
        return self

    def write_pid(self) -> None:
        """Create the file. Raises OSError if it exists or cannot be written."""
        with os.fdopen(os.open(self.path, PIDFILE_FLAGS, PIDFILE_MODE), "w") as file:
            file.write(f"{os.getpid()}\n")

    def read_pid(self) -> int | None:
        """Return the id in the file, or None if there is no file. Raises ValueError for other contents."""
        with suppress(FileNotFoundError):
            return int(Path(self.path).read_text(encoding="ascii"))
        return None

    def is_locked(self) -> bool:
        """Return whether the file exists."""
        return Path(self.path).exists()

    def remove(self) -> None:
        """Remove the file, if it exists and this user may."""
        with suppress(FileNotFoundError, PermissionError):
            Path(self.path).unlink()

    def release(self, *_: object) -> None:
        """Remove the file."""
        self.remove()

    def remove_if_stale(self) -> bool:
        """Remove the file unless it names another process that is running, and return whether the lock is free."""
        with suppress(ValueError):  # a file without an id is stale
            pid = self.read_pid() or 0
            if pid > 0 and pid != os.getpid() and is_running(pid):
                return False
        self.remove()
        return True

    __enter__, __exit__ = acquire, release


PIDFile = Pidfile


def create_pidlock(pidfile: str) -> Pidfile:
    """Acquire a pid file until the program ends. Exit with `EX_CANTCREAT` if a running process holds it."""
    lock = _unheld_pidfile(pidfile)
    atexit.register(lock.acquire().release)
    return lock


def _unheld_pidfile(pidfile: str) -> Pidfile:
    """Return a `Pidfile` that is ready to be acquired. Remove a stale file, and exit if a running process holds it."""
    lock = Pidfile(pidfile)
    if lock.is_locked() and not lock.remove_if_stale():
        sys.stderr.write(f"{pidfile}: process {lock.read_pid()} is already running.\n")
        raise SystemExit(EX_CANTCREAT)
    return lock


class Signals:
    """This process's signal handlers, as in ``signals["TERM"] = handler``. Assigning to an unknown signal does nothing."""

    ignored, default = signal.SIG_IGN, signal.SIG_DFL

    def signum(self, name: str | int) -> int:
        """Return the number of a signal that is named in upper case, with or without ``SIG``."""
        if isinstance(name, int):
            return name
        if not name.isupper():
            raise TypeError(f"write the signal name {name!r} in upper case")
        return getattr(signal, "SIG" + name.removeprefix("SIG"))

    def supported(self, name: str) -> bool:
        """Return whether this system has a signal."""
        return "SIG" + name.removeprefix("SIG") in SIGNAMES

    def update(self, _d_: Mapping[str, Any] | None = None, **sigmap: Any) -> None:
        """Set several handlers."""
        for name, handler in {**(_d_ or {}), **sigmap}.items():
            self[name] = handler

    def ignore(self, *names: str) -> None:
        """Ignore these signals."""
        self.update(dict.fromkeys(names, self.ignored))

    def reset(self, *names: str) -> None:
        """Give these signals their default action."""
        self.update(dict.fromkeys(names, self.default))

    def arm_alarm(self, seconds: float) -> None:
        """Have SIGALRM sent after this time."""
        signal.setitimer(signal.ITIMER_REAL, seconds)

    def reset_alarm(self) -> int:
        """Cancel the alarm, and return the seconds that were left."""
        return signal.alarm(0)

    def __getitem__(self, name: str | int) -> Any:
        return signal.getsignal(self.signum(name))

    def __setitem__(self, name: str | int, handler: Any) -> None:
        with suppress(AttributeError, ValueError):  # no such signal, or not the main thread
            signal.signal(self.signum(name), handler)


signals = Signals()
get_signal, install_signal_handler = signals.signum, signals.__setitem__
ignore_signal, reset_signal = signals.ignore, signals.reset


def signal_name(signum: int) -> str:
    """Return the name of a signal without ``SIG``."""
    return SIGMAP[signum].removeprefix("SIG")  # type: ignore[index]


def set_pdeathsig(name: str) -> None:
    """Have this signal sent to this process when its parent ends. Does nothing except on Linux."""
    if SYSTEM == "Linux":
        _set_pdeathsig(signals.signum(name))


def parse_uid(uid: str | int) -> int:
    """Return the id of a user, given by name or number. Raises KeyError for an unknown name."""
    return int(uid) if str(uid).isdecimal() else daemons.user_id(str(uid))


def parse_gid(gid: str | int) -> int:
    """Return the id of a group, given by name or number. Raises KeyError for an unknown name."""
    return int(gid) if str(gid).isdecimal() else daemons.group_id(str(gid))


def setuid(uid: str | int) -> None:
    """Change to a user, given by name or number."""
    os.setuid(parse_uid(uid))


def setgid(gid: str | int) -> None:
    """Change to a group, given by name or number."""
    os.setgid(parse_gid(gid))


def setgroups(groups: Sequence[int]) -> None:
    """Replace the supplementary groups."""
    os.setgroups(groups)


def initgroups(uid: int, gid: int) -> None:
    """Take a user's supplementary groups, and `gid`."""
    import pwd  # Windows has none

    os.initgroups(pwd.getpwuid(uid).pw_name, gid)


def maybe_drop_privileges(uid: str | int | None = None, gid: str | int | None = None) -> None:
    """Change the user and the group as ``--uid`` and ``--gid`` do."""
    from celeriac.cli.daemon import change_user  # imported lazily: it loads the command line

    change_user(uid, gid)


@contextmanager
def detached(
    logfile: str | None = None,
    pidfile: str | None = None,
    uid: str | int | None = None,
    gid: str | int | None = None,
    umask: str | int | None = 0,
    workdir: str | None = None,
    fake: bool = False,
    **_: Any,
) -> Generator[None]:
    """Run the block, and the rest of the program, in a background process. The calling process exits.

    Args:
        logfile: The file that becomes standard error.
        pidfile: Exit if a running process holds this file. The block creates it, with `create_pidlock`.
        uid: The user to change to.
        gid: The group to change to.
        umask: The file creation mask, or None to keep it.
        workdir: The directory to change to.
        fake: Stay in the foreground.
    """
    from celeriac.cli import daemon  # imported lazily: it loads the command line

    daemon.change_user(uid, gid)
    if workdir:
        os.chdir(workdir)
    if umask is not None:
        os.umask(daemon.umask_of(umask))
    if pidfile:
        _unheld_pidfile(pidfile)

    if not fake:
        daemon.detach_now(logfile)
    yield


def strargv(argv: Sequence[str]) -> str:
    """Join the arguments of a command line, without the program and the subcommand of ``manage.py``."""
    return " ".join(argv[2 if "manage" in argv[0] else 1 :])


def set_process_title(progname: str, info: str | None = None) -> str:
    """Return a title for this process, and show it in ``ps`` if setproctitle is installed."""
    title = f"[{progname}] {info}" if info else f"[{progname}]"
    if module := try_import("setproctitle"):
        module.setproctitle(title)
    return title


def set_mp_process_title(progname: str, info: str | None = None, hostname: str | None = None) -> str:
    """Call `set_process_title` with the host and the name of this process added."""
    return set_process_title(f"{progname}{f': {hostname}' if hostname else ''}:{current_process().name}", info)
