"""Restart of a program by executing its command line again, which keeps its process id and loads its code anew."""

from __future__ import annotations

import atexit
import logging
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import ClassVar, NoReturn

from celeriac._core.system.daemons import execute
from celeriac._core.system.processes import EXIT_OS_ERROR, send_signal
from celeriac._core.system.signals import Signals, block

log = logging.getLogger("celeriac.worker")

_RESTARTED = "CELERIAC_RESTARTED"


class _Launch:
    """How this program was started."""

    environment: dict[str, str] | None = None
    descriptors: ClassVar[dict[str, Sequence[int]]] = {}
    """The descriptors that stay open across a restart, by the environment variable that has their numbers."""
    directory = ""
    was_restarted = False
    is_restarting = False


def remember_launch(directory: str = "") -> None:
    """Record the environment and the working directory, before the app changes them. Only the first call counts.

    Args:
        directory: The directory in which the program was started. Defaults to the current one.
    """
    if _Launch.environment is None:
        _Launch.was_restarted = bool(os.environ.pop(_RESTARTED, ""))
        _Launch.environment = dict(os.environ)
        with suppress(FileNotFoundError):  # the directory was deleted
            _Launch.directory = _as_entered(directory or str(Path.cwd()))


def _as_entered(directory: str) -> str:
    """Return the shell's path to the directory. It keeps symbolic links, which a deploy may point to a new release."""
    entered = Path(os.environ.get("PWD", ""))
    with suppress(OSError):
        if entered.is_absolute() and entered.samefile(directory):
            return str(entered)
    return directory


def export_to_restart(name: str, value: str, descriptors: Sequence[int] = ()) -> None:
    """Set an environment variable for the program that `restart_process` starts.

    `descriptors` are those whose numbers appear in `value`. The new program inherits them, but no other program does.
    """
    remember_launch()
    _Launch.descriptors[name] = descriptors
    for fd in descriptors:
        os.set_inheritable(fd, False)  # until the restart
    _Launch.environment = {**(_Launch.environment or {}), name: value}


def was_restarted() -> bool:
    """Return whether `restart_process` started this program. One-time options such as ``--purge`` then do not apply."""
    return _Launch.was_restarted


def is_restarting() -> bool:
    """Return whether this program is ending only to be restarted. An exit handler then leaves the pid file in place."""
    return _Launch.is_restarting


def can_restart() -> bool:
    """Return whether executing the command line again would restart this program.

    It would not in a `multiprocessing` child, where it would start the parent's program a second time.
    """
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing is None or multiprocessing.parent_process() is None


def begin_restart() -> None:
    """Make `is_restarting` true."""
    _Launch.is_restarting = True


def request_restart(main_pid: int) -> None:
    """Ask a worker to restart gracefully. Any of its processes and threads may call this; it returns at once.

    The worker shuts down warmly and then executes its command line again. A request during a shutdown is ignored, and
    a shutdown signal cancels a restart that is under way.

    Args:
        main_pid: The id of the worker's main process.
    """
    send_signal(main_pid, Signals.SIGHUP)


def restart_process(*, runs_exit_handlers: bool = False) -> NoReturn:
    """Replace this process with a new run of its command line, in its first directory and environment.

    SIGHUP stays blocked until the new program has installed its handler. If the program cannot be executed, the process
    exits, so that a service manager restarts it.

    Args:
        runs_exit_handlers: Call the `atexit` handlers first, as a normal exit does.
    """
    remember_launch()
    begin_restart()
    block(Signals.SIGHUP)

    if runs_exit_handlers:
        atexit._run_exitfuncs()  # noqa: SLF001 - there is no public equivalent
    for stream in (sys.stdout, sys.stderr, sys.__stdout__):
        with suppress(OSError, ValueError):
            if stream is not None:
                stream.flush()

    with suppress(OSError):  # after --uid, the directory may be out of reach
        os.chdir(_Launch.directory)
    environment = {**(_Launch.environment or {}), _RESTARTED: "1"}
    try:
        for descriptors in _Launch.descriptors.values():
            for fd in descriptors:
                os.set_inheritable(fd, True)
        execute(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)
    except OSError:
        log.critical("this process cannot restart and is exiting", exc_info=True, extra={"action": "restart_failed"})
        os._exit(EXIT_OS_ERROR)
