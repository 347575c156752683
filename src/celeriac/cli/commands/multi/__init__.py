"""Start and stop several workers in the background.

Each worker has a name and a pid file. It is started as ``celeriac worker --detach``, and is later found through that
file.
"""

from __future__ import annotations

import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import click

from celeriac._core.logs.setup import file_name_of
from celeriac._core.system.daemons import change_owner
from celeriac._core.system.processes import is_running, send_signal
from celeriac._core.system.signals import Signals, signal_number
from celeriac.cli.command import OverridableCommand, check_command
from celeriac.cli.commands.multi.arguments import MultiWorker, parse_workers
from celeriac.cli.commands.worker import worker as worker_command
from celeriac.cli.daemon import user_and_group
from celeriac.cli.failure import (
    EXIT_CANNOT_CREATE,
    EXIT_FAILED,
    EXIT_NO_PERMISSION,
    EXIT_USAGE,
    CommandError,
    require_fork,
)
from celeriac.cli.invocation import Invocation
from celeriac.cli.pidfile import running_pid

_EPILOG = """
\b
Actions:
  start              start the workers that are not running
  stop, stopwait     send SIGTERM, or another signal such as -QUIT; stopwait also waits
  restart            stop and start one worker after the other
  kill               send SIGKILL
  show, names        print the command lines, or the worker names
  get NAME           print the command line of one worker
  expand TEMPLATE    print a template such as %n.log for each worker

\b
Examples:
  celeriac -A proj multi start w1 w2 -c 4 --pidfile=run/%n.pid --logfile=log/%n%I.log
  celeriac -A proj multi start 5 -c 2 -Q:1-3 video -c:4,5 8
  celeriac multi stopwait w1 w2 --pidfile=run/%n.pid

WORKERS are names, or their number. Other options go to each worker, or after a colon to the
selected ones. The files default to /var/run/celery/%n.pid and /var/log/celery/%n%I.log.
"""

_PRINTING = ("show", "names", "get", "expand")
_ACTIONS = ("start", "stop", "stopwait", "stop_verify", "restart", "kill", *_PRINTING, "help")
_OWN_FLAGS = ("-q", "--quiet", "--verbose", "--nosplash", "--no-color", "-C")
"""The flags of ``multi`` itself, which are not passed on to the workers."""
_POLL_S = 0.05


class _MultiCommand(OverridableCommand):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Pass the arguments on unparsed, including a ``--`` among them."""
        return super().parse_args(ctx, args if {"-h", "--help"} & set(args) else ["--", *args])


@click.command(cls=_MultiCommand, epilog=_EPILOG)
@click.argument("words", nargs=-1, type=click.UNPROCESSED, metavar="ACTION WORKERS [WORKER OPTIONS]")
@click.pass_context
def multi(ctx: click.Context, /, words: tuple[str, ...]) -> int:
    """Start and stop several workers in the background."""
    require_fork("multi", "start each worker in a terminal of its own, or with a service manager")
    action, *rest = [word for word in words if word not in _OWN_FLAGS] or ["help"]
    if action.startswith("-"):
        raise CommandError(f"{action} must come after the action.", "Write `multi start w1 -c 2`.", EXIT_USAGE)
    check_command(action, _ACTIONS)

    if action == "help":
        click.echo(ctx.get_help())
        return 0

    cluster = _Cluster(ctx, words)
    if action in _PRINTING:
        return _describe(cluster, action, rest)
    if action == "start":
        workers = _workers_of(rest)
        cluster.say("> Starting nodes...")
        return cluster.start(workers)

    signum = Signals.SIGKILL if action == "kill" else _pop_signal(rest)
    workers = _workers_of(rest)
    if action == "restart":
        cluster.restart(workers, signum)
    else:
        cluster.say("> Stopping nodes...")
        cluster.stop(workers, signum, waits=action not in ("stop", "kill"))
    return 0


def _workers_of(words: list[str]) -> Sequence[MultiWorker]:
    flags = [name for option in worker_command.params if getattr(option, "is_flag", False) for name in option.opts]
    return parse_workers(words, socket.gethostname(), flags)


def _describe(cluster: _Cluster, action: str, words: list[str]) -> int:
    """Carry out an action that only prints, and return the exit code."""
    # `subject` is the NAME of ``get`` or the TEMPLATE of ``expand``. ``names`` expands "%p", which is the worker's name.
    subject = words.pop(0) if action in ("get", "expand") and words else ""
    workers = _workers_of(words)
    if action in ("names", "expand"):
        return _print(file_name_of(subject or "%p", worker.name, 0) for worker in workers)
    if action == "get":
        workers = [worker for worker in workers if subject in (worker.name, worker.name.partition("@")[0])]
    return _print(shlex.join(cluster.command_of(worker)) for worker in workers)


def _print(lines: Iterable[str]) -> int:
    text = "\n".join(lines)
    click.echo(text)
    return 0 if text else EXIT_FAILED


def _pop_signal(words: list[str]) -> int:
    """Remove an argument such as ``-QUIT`` or ``-9`` and return its signal. The default is SIGTERM."""
    for word in words:
        if word.startswith("-"):
            with suppress(ValueError):
                signum = signal_number(word[1:])
                words.remove(word)
                return signum
    return Signals.SIGTERM


class _Cluster:
    """The actions on the workers."""

    def __init__(self, ctx: click.Context, words: Sequence[str]) -> None:
        invocation: Invocation = ctx.obj
        self._is_quiet = invocation.quiet or "-q" in words or "--quiet" in words
        self._is_verbose = "--verbose" in words
        self._program = [sys.executable, "-m", "celery" if ctx.find_root().info_name == "celery" else "celeriac"]
        # The other global options reach the workers through the environment and the working directory.
        self._program += ["-A", invocation.app_path] if invocation.app_path else []

    def say(self, text: str) -> None:
        if not self._is_quiet:
            click.echo(text)

    def command_of(self, worker: MultiWorker) -> list[str]:
        return [*self._program, *worker.arguments]

    def start(self, workers: Sequence[MultiWorker]) -> int:
        """Start the workers side by side, and return the exit code."""
        starting: list[tuple[str, subprocess.Popen[bytes]]] = []
        for worker in workers:
            if pid := running_pid(worker.pidfile):
                self.say(f"\t> {worker.name}: OK (already running as {pid})")
                continue
            _make_directories(worker)
            if self._is_verbose:
                self.say(shlex.join(self.command_of(worker)))
            starting.append((worker.name, subprocess.Popen(self.command_of(worker))))
        for name, process in starting:
            self.say(f"\t> {name}: {'FAILED' if process.wait() else 'OK'}")
        return EXIT_FAILED if any(process.returncode for _, process in starting) else 0

    def restart(self, workers: Sequence[MultiWorker], signum: int) -> None:
        """Stop and start one worker after the other."""
        for worker in workers:
            self.stop([worker], signum, waits=True)
            if self.start([worker]):
                raise CommandError(f"{worker.name} did not start again.", "Later workers were left running.")

    def stop(self, workers: Sequence[MultiWorker], signum: int, *, waits: bool) -> None:
        """Signal the workers, and optionally wait for them. Their grace period bounds the wait."""
        pids = {worker.name: running_pid(worker.pidfile) for worker in workers}
        for name, pid in pids.items():
            if not pid:
                self.say(f"> {name}: DOWN")
                continue
            self.say(f"\t> {name}: {Signals(signum).name.removeprefix('SIG')} -> {pid}")
            try:
                send_signal(pid, signum)
            except PermissionError as exc:
                hint = "Run this as the user of the worker."
                raise CommandError(f"{name} (process {pid}): {exc.strerror}.", hint, EXIT_NO_PERMISSION) from exc

        # All workers have their signal before the first wait, so that they shut down at the same time.
        for name, pid in pids.items():
            if waits and pid:
                while is_running(pid):
                    time.sleep(_POLL_S)
                self.say(f"\t> {name}: OK")


def _make_directories(worker: MultiWorker) -> None:
    """Create the missing directories of a worker's pid file and log file, owned by its user."""
    for folder in (Path(worker.pidfile).parent, Path(worker.logfile).parent):
        if not folder.is_dir():
            owner = user_and_group(worker.user, worker.group)
            try:
                missing = [path for path in (folder, *folder.parents) if not path.exists()]
                folder.mkdir(parents=True)
                # The innermost directory comes first. If the user owned a parent already, they could replace the
                # directory in it with a symbolic link, and so be made the owner of some other path.
                for path in missing:
                    change_owner(path, *owner)
            except OSError as exc:
                hint = "Create it, or choose other paths with --pidfile and --logfile."
                raise CommandError(f"Cannot create {folder}: {exc.strerror}.", hint, EXIT_CANNOT_CREATE) from exc
