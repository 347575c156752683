"""Pid files, which hold the id of a running program and keep it from being started twice.

A *stale pid file* is one whose program no longer runs. A Celeriac program locks its file for as long as it runs, so a
locked file is never stale. A missing lock proves nothing, because Celery does not lock its files, and a restart drops
the lock for a moment. A file without a lock is therefore stale only if no process has its id, or if that process
started after the file was written, and so has merely reused the id.

The comparison of those two times cannot replace the lock, because it is wrong after the system clock has been set.
"""

from __future__ import annotations

import atexit
import os
from contextlib import ExitStack, suppress
from pathlib import Path

import click

from celeriac._core.runtime.restart import is_restarting
from celeriac._core.system.files import TRY_EXCLUSIVE, TRY_SHARED, lock_file, open_or_create
from celeriac._core.system.fork import after_fork
from celeriac._core.system.processes import is_running
from celeriac._core.system.readings import started_at
from celeriac.cli.failure import EXIT_CANNOT_CREATE, CommandError
from celeriac.worker.launcher import public_pid

_PID_DIGITS_MAX = 9
_TIME_RESOLUTION_S = 1.0
"""Some file systems round the time of a write down to whole seconds."""

_created: dict[Path, int] = {}
"""The pid files that this process has created, with the id in each."""
_locked_files = ExitStack()


def _pid_in(text: str) -> int:
    """Return the process id in the text of a pid file, or 0 if the text is not one."""
    text = text.strip()
    return int(text) if text.isdecimal() and len(text) <= _PID_DIGITS_MAX else 0


def _try_lock(fd: int, mode: int) -> bool:
    try:
        lock_file(fd, mode)
    except BlockingIOError:
        return False
    return True


def _is_younger_than_file(pid: int, fd: int) -> bool:
    """Return whether a process started after the file was written, and so has only reused the id of the writer."""
    process_started_at = started_at(pid)
    return process_started_at is not None and process_started_at > os.fstat(fd).st_mtime + _TIME_RESOLUTION_S


def running_pid(path: str) -> int:
    """Return the process id in a pid file, or 0 if there is no such file or it is stale.

    Raises:
        CommandError: The file cannot be read.
    """
    try:
        with Path(path).open(encoding="ascii", errors="replace") as file:
            pid = _pid_in(file.read())
            if _is_younger_than_file(pid, file.fileno()) and _try_lock(file.fileno(), TRY_SHARED):
                return 0
    except FileNotFoundError:
        return 0
    except OSError as exc:
        raise CommandError(f"--pidfile {path}: {exc.strerror}.", "Run this as the user of the worker.") from exc
    return pid if pid and is_running(pid) else 0


def create_pidfile(name: str) -> None:
    """Write this program's process id to a file that is removed at exit. A stale file is replaced.

    Raises:
        CommandError: Another process holds the file, or it cannot be written.
    """
    path = Path(name).absolute()
    own_pid = public_pid()  # the id of the process that the user started, which may be the parent of this one
    try:
        with ExitStack() as stack:
            fd = open_or_create(path, 0o644, follow_symlinks=False)
            file = stack.enter_context(os.fdopen(fd, "r+", errors="replace"))
            has_lock = _try_lock(fd, TRY_EXCLUSIVE)

            text = file.read()
            pid = _pid_in(text)
            if text.strip() and not pid:
                message = f"--pidfile {name}: the file exists and holds no process id."
                raise CommandError(message, "Remove the file, or choose another path.", EXIT_CANNOT_CREATE)

            # The file holds this process's own id after SIGHUP, and in a container that was restarted.
            if pid != own_pid:
                if not has_lock or (pid and is_running(pid) and not _is_younger_than_file(pid, fd)):
                    writer = f"process {pid}" if pid else "another process"
                    message = f"--pidfile {name}: {writer} is already running."
                    raise CommandError(message, "Stop that process, or choose another path.", EXIT_CANNOT_CREATE)
                if pid:
                    click.echo(f"Replacing the stale pid file {name}.", err=True)

            file.seek(0)
            file.write(f"{own_pid}\n")
            file.truncate()
            # The file stays open, and so keeps its lock, until the process exits.
            _locked_files.enter_context(stack.pop_all())
    except OSError as exc:
        hint = "Choose a file in a directory that exists and that this user may write to."
        raise CommandError(f"--pidfile {name}: {exc.strerror}.", hint, EXIT_CANNOT_CREATE) from exc

    _created[path] = own_pid
    atexit.register(remove_pidfiles)


def remove_pidfiles() -> None:
    """Remove the pid files of this process, unless it is restarting. Call it before `os._exit`."""
    _locked_files.close()  # Windows does not remove an open file
    for path, pid in _created.items():
        with suppress(OSError):  # already removed
            if pid == _pid_in(path.read_text(errors="replace")) and not is_restarting():
                path.unlink()


# A forked child must not remove the files, or keep them locked after the program was killed.
after_fork(_created.clear)
after_fork(_locked_files.close)
