"""The options with which ``worker``, ``beat`` and ``events`` run as a service: pid file, user, umask and detaching.

To *detach* is to fork and to continue in the child, in the background. The original, *foreground* process waits on a
pipe, and the child still prints to the terminal, so that the user sees an error of the start and gets its exit code.
Once the start has succeeded, `release_terminal` writes a byte to the pipe, and the foreground process exits with 0.

A worker learns that only after it has forked, and its other processes must not inherit the terminal. It therefore takes
two steps: `leave_terminal` before it forks, and later `report_started`, or `show_failed_start`, which uses the pipe.
"""

from __future__ import annotations

import io
import os
import socket
import sys
from collections.abc import Callable
from contextlib import redirect_stderr, suppress
from typing import TYPE_CHECKING, TypeVar

import click
from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.logs.setup import file_name_of
from celeriac._core.runtime.restart import was_restarted
from celeriac._core.system import daemons
from celeriac._core.system.files import open_for_appending
from celeriac.cli.failure import (
    EXIT_CANNOT_CREATE,
    EXIT_NO_PERMISSION,
    EXIT_USAGE,
    CommandError,
    require_fork,
)
from celeriac.cli.invocation import Invocation, load_app, notice
from celeriac.cli.node_name import node_name
from celeriac.cli.pidfile import create_pidfile
from celeriac.cli.typed_options import stacked

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_Options = TypeVar("_Options", bound="DaemonOptions")

_FROM_SETTINGS = ("logfile", "pidfile", "uid", "gid", "umask")
_EXECUTED = "CELERIAC_EXECUTABLE"
"""The environment variable that tells the interpreter of ``--executable`` not to switch once more."""
_UMASK_MAX = 0o777


class DaemonOptions(Struct, frozen=True):
    """The options that `daemonize` reads. `uid`, `gid` and `umask` can be numbers if they come from the settings."""

    detach: bool = False
    executable: str | None = None
    pidfile: str | None = None
    logfile: str | None = None
    uid: str | int | None = None
    gid: str | int | None = None
    umask: str | int | None = None
    hostname: str | None = None
    """The node name, which the names of the pid file and the log may contain."""


daemon_options = stacked(
    click.option("-D", "--detach", is_flag=True, help="Continue in the background; use it with --logfile."),
    click.option("--pidfile", metavar="FILE", help="Write the process id here, and refuse to start twice."),
    click.option("--uid", metavar="USER", help="Run as this user, given by name or number."),
    click.option("--gid", metavar="GROUP", help="Run with this group, given by name or number."),
    click.option("--umask", metavar="MASK", help="File creation mask; octal if it begins with 0, as in 027."),
    click.option("--executable", metavar="PYTHON", help="With --detach: run under this interpreter."),
)
"""Adds the options that `daemonize` reads to a click command. The command declares ``--logfile`` itself."""


class _Detaching:
    """The state between the fork and the report to the foreground process."""

    started_fd = -1
    """The pipe on which the foreground process waits, or -1 if this process is not detaching."""
    stderr_fd = -1
    """The file that becomes standard error."""


def daemonize(
    program: str,
    invocation: Invocation,
    options: _Options,
    *,
    load: Callable[[Invocation], Celeriac] = load_app,
    keeps_terminal: bool = False,
) -> tuple[Celeriac, _Options]:
    """Apply the options of `daemon_options`, and load the app. Call it in place of `load_app`.

    The process detaches first, because threads that the app starts would not survive the fork. It then imports the app,
    changes its user and writes the pid file, which is removed at exit.

    Args:
        program: ``worker``, ``beat`` or ``events``. Settings such as ``beat_pidfile`` supply missing options.
        invocation: The global options.
        options: The command's options.
        load: Loads the app.
        keeps_terminal: The caller has more checks to make, and calls `release_terminal` after them. Until then, errors
            reach the terminal and decide the exit code of the foreground process.

    Returns:
        The app, and the options with those that come from settings, including ``logfile``.

    Raises:
        CommandError: An option cannot be applied.
    """
    # A program that has restarted itself has the same arguments, but is already in the background.
    if options.detach and not was_restarted():
        require_fork("--detach", "start it in a terminal of its own, or with a service manager")
        _switch_interpreter(options.executable)
        if not os.environ.get("C_FAKEFORK"):  # Celery's variable for staying in the foreground despite --detach
            _Detaching.started_fd = daemons.detach()

    # The app is imported before the user changes, and no file is created until after that.
    app = load(invocation)
    missing = [name for name in _FROM_SETTINGS if getattr(options, name) in (None, "")]
    options = replace(options, **{name: app.conf[f"{program}_{name}"] for name in missing})

    if options.umask is not None and options.umask != "":
        require_fork("--umask", "set the permissions of the folder, which new files inherit")
        os.umask(umask_of(options.umask))
    change_user(options.uid, options.gid)

    node = node_name(options.hostname, socket.gethostname())
    if options.pidfile:
        create_pidfile(app.conf.resolve_path(file_name_of(str(options.pidfile), node, 0)))

    if _Detaching.started_fd >= 0:
        if options.logfile:
            path = app.conf.resolve_path(file_name_of(str(options.logfile), node, 0))
        else:
            path = os.devnull
            notice(invocation, "--detach without --logfile discards the log.")
        _Detaching.stderr_fd = _open_log(path)
    if not keeps_terminal:
        release_terminal()
    return app, options


def detach_now(logfile: str | None) -> None:
    """Continue in the background, with standard error in `logfile`. For commands that have no checks left to make."""
    require_fork("--detach", "start it in a terminal of its own, or with a service manager")
    _Detaching.stderr_fd = _open_log(logfile or os.devnull)
    _Detaching.started_fd = daemons.detach()
    release_terminal()


def release_terminal() -> None:
    """Redirect the standard streams and let the foreground process exit with 0. Does nothing unless detaching."""
    leave_terminal()
    report_started()


def leave_terminal() -> None:
    """Redirect the standard streams, while the foreground process keeps waiting. Does nothing unless detaching."""
    if _Detaching.stderr_fd < 0:
        return

    sys.stdout.flush()
    sys.stderr.flush()
    null = os.open(os.devnull, os.O_RDWR)
    # The targets 0, 1 and 2 are standard input, output and error.
    for target, source in enumerate((null, null, _Detaching.stderr_fd)):
        os.dup2(source, target)

    os.close(null)
    os.close(_Detaching.stderr_fd)
    _Detaching.stderr_fd = -1


def report_started() -> None:
    """Let the foreground process exit with 0. Does nothing unless detaching."""
    _tell_foreground(b"\0")


def show_failed_start(error: CommandError) -> None:
    """Show an error on the real standard error, which the log may have replaced, and in the foreground process."""
    with redirect_stderr(sys.__stderr__):
        error.show()
    show_in_foreground(error)


def show_in_foreground(error: CommandError) -> None:
    """Have the foreground process print an error, if it is still waiting."""
    with redirect_stderr(io.StringIO()) as text:
        error.show()
    _tell_foreground(text.getvalue().encode(errors="backslashreplace"))


def _tell_foreground(data: bytes) -> None:
    if _Detaching.started_fd < 0:
        return
    descriptor, _Detaching.started_fd = _Detaching.started_fd, -1
    with suppress(BrokenPipeError), os.fdopen(descriptor, "wb") as pipe:  # that process may have been interrupted
        pipe.write(data)


def _switch_interpreter(executable: str | None) -> None:
    """Run the same command line under the interpreter of ``--executable``, unless this process is already that run."""
    if not executable or os.environ.pop(_EXECUTED, ""):
        return
    import shutil  # imported lazily: it loads the libraries for compression, which a worker would keep

    path = shutil.which(executable)
    if path is None:
        raise CommandError(f"--executable {executable}: no such program.", "Name a Python interpreter.", EXIT_USAGE)
    daemons.execute(path, [path, *sys.orig_argv[1:]], {**os.environ, _EXECUTED: "1"})


def _open_log(path: str) -> int:
    try:
        return open_for_appending(path)
    except OSError as exc:
        hint = "Choose a file in a directory that exists and that this user may write to."
        raise CommandError(f"--logfile {path}: {exc.strerror}.", hint, EXIT_CANNOT_CREATE) from exc


def umask_of(value: str | int) -> int:
    """Return the mask for ``--umask``. Raises `CommandError` if the value is not a valid mask."""
    text = str(value)
    try:
        mask = int(text, 8 if text.startswith("0") else 10)
    except ValueError:
        mask = -1
    if not 0 <= mask <= _UMASK_MAX:
        raise CommandError(f"--umask {text}: not a mask.", "Give an octal number with a leading 0: 027.", EXIT_USAGE)
    return mask


def user_and_group(user: str | int | None, group: str | int | None) -> tuple[int, int]:
    """Return the ids for ``--uid`` and ``--gid``, or -1 to keep the current one. The group defaults to the user's.

    Raises:
        CommandError: A name is unknown, or a user without an account was given no group.
    """
    uid = _id_of("--uid", user, daemons.user_id)
    gid = _id_of("--gid", group, daemons.group_id)
    if uid >= 0 and gid < 0:
        try:
            gid = daemons.primary_group(uid)
        except KeyError:
            if uid != daemons.own_ids()[0]:
                message = f"--uid {uid}: this user has no account, and so no group."
                raise CommandError(message, "Also pass --gid.", EXIT_USAGE) from None
    return uid, gid


def _id_of(option: str, value: str | int | None, look_up: Callable[[str], int]) -> int:
    if value is None or value == "":
        return -1
    require_fork(option, "start it as that user, for example with a service manager")
    try:
        return int(value) if str(value).isdecimal() else look_up(str(value))
    except KeyError:
        raise CommandError(f"{option} {value}: no such name.", "Create it, or give a number.", EXIT_USAGE) from None


def change_user(user: str | int | None, group: str | int | None) -> None:
    """Change the real, effective and saved ids, and replace root's supplementary groups with the user's."""
    uid, gid = user_and_group(user, group)
    if max(uid, gid) < 0:
        return
    own_uid, own_gid = daemons.own_ids()
    if uid in (-1, own_uid) and gid in (-1, own_gid):
        return
    try:
        daemons.change_ids(uid, gid)
    except (OSError, OverflowError) as exc:
        message = f"--uid and --gid: cannot change to user {uid} and group {gid}: {exc}."
        raise CommandError(message, "Start as root, or as that user.", EXIT_NO_PERMISSION) from exc
