"""Pid files, which hold the id of a running program and keep it from being started twice."""

from __future__ import annotations

import atexit
import os
from contextlib import suppress
from pathlib import Path

import click

from celeriac.cli.failure import EXIT_CANNOT_CREATE, CommandError
from celeriac.runtime.restart import is_restarting
from celeriac.system.files import EXCLUSIVE, lock_file, open_or_create
from celeriac.system.processes import is_running
from celeriac.worker.launcher import public_pid

_PID_DIGITS_MAX = 9

_created: dict[Path, tuple[int, int]] = {}
"""The pid files that this process or an ancestor has created, with the creator and the id in the file."""


def _pid_in(text: str) -> int:
    text = text.strip()
    return int(text) if text.isdecimal() and len(text) <= _PID_DIGITS_MAX else 0


def running_pid(path: str) -> int:
    """Return the process id in a pid file, or 0 if there is no such file or that process has ended.

    Raises:
        CommandError: The file cannot be read.
    """
    try:
        pid = _pid_in(Path(path).read_text(encoding="ascii", errors="replace"))
    except FileNotFoundError:
        return 0
    except OSError as exc:
        raise CommandError(f"--pidfile {path}: {exc.strerror}.", "Run this as the user of the worker.") from exc
    return pid if pid and is_running(pid) else 0


def create_pidfile(name: str) -> None:
    """Write this program's process id to a file that is removed at exit. A file whose process has ended is replaced.

    Raises:
        CommandError: Another process holds the file, or it cannot be written.
    """
    path = Path(name).absolute()
    own_pid = public_pid()
    try:
        with os.fdopen(open_or_create(path, 0o644, follow_symlinks=False), "r+", errors="replace") as file:
            # Of two programs that start at once, the second sees the first one's id.
            lock_file(file.fileno(), EXCLUSIVE)
            text = file.read()
            pid = _pid_in(text)
            if text.strip() and not pid:
                message = f"--pidfile {name}: the file exists and holds no process id."
                raise CommandError(message, "Remove the file, or choose another path.", EXIT_CANNOT_CREATE)
            # The file holds this process's own id after SIGHUP, and in a container that was restarted.
            if pid not in (0, own_pid):
                if is_running(pid):
                    message = f"--pidfile {name}: process {pid} is already running."
                    raise CommandError(message, "Stop that process, or choose another path.", EXIT_CANNOT_CREATE)
                click.echo(f"Replacing the stale pid file {name}.", err=True)
            file.seek(0)
            file.write(f"{own_pid}\n")
            file.truncate()
    except OSError as exc:
        hint = "Choose a file in a directory that exists and that this user may write to."
        raise CommandError(f"--pidfile {name}: {exc.strerror}.", hint, EXIT_CANNOT_CREATE) from exc
    _created[path] = (os.getpid(), own_pid)
    atexit.register(remove_pidfiles)


def remove_pidfiles() -> None:
    """Remove the pid files of this process, unless it is restarting. Call it before `os._exit`."""
    for path, (creator, pid) in _created.items():
        with suppress(OSError):  # already removed
            if creator == os.getpid() and pid == _pid_in(path.read_text(errors="replace")) and not is_restarting():
                path.unlink()
