"""Monitor worker and task events.

The command has three modes. By default, it shows a live table. With ``--dump``, it prints one line for each event. With
``--camera``, it runs a *camera*, which is Celery's term for a class of the user's that is given a snapshot of the known
workers and tasks at regular intervals.
"""

from __future__ import annotations

import importlib
import signal
import sys
from typing import TYPE_CHECKING, Any

import click

from celeriac._core.logs.setup import LogOptions, report_fatal_error, setup_logs
from celeriac._core.system.signals import Signals, set_handler
from celeriac._core.wire.serialization.serializers import JSON
from celeriac.cli.command import DeferredRun, OverridableCommand
from celeriac.cli.daemon import DaemonOptions, daemon_options, daemonize
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation
from celeriac.cli.params import LEVEL
from celeriac.cli.typed_options import pass_group
from celeriac.events.messages import Event

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_EPILOG = """
\b
Examples:
  celeriac -A proj events                         live table of workers and recent tasks
  celeriac -A proj events --dump                  one line per event
  celeriac -A proj events --dump --json           one JSON object per event
  celeriac -A proj events --only task.failed -d   only failures
  celeriac -A proj events --camera proj.Camera -F 10

Workers always send worker events. They send task events when started with -E, or after
`celeriac control enable_events`. The live table lists its keys. Press Ctrl-C to exit.
"""


class _EventsOptions(DaemonOptions, frozen=True):
    """The options of ``events``."""

    dump: bool = False
    as_json: bool = False
    only: str = "#"
    camera: str | None = None
    freq: float = 1.0
    maxrate: str | None = None
    loglevel: str = "WARNING"


@click.command(cls=OverridableCommand, epilog=_EPILOG)
@click.option("-d", "--dump", is_flag=True, help="Print one line per event.")
@click.option("--json", "as_json", is_flag=True, help="With --dump: print one JSON object per line.")
@click.option("--only", metavar="KEY", default="#", help="Only these events: task.#, worker.online, ... [default: all]")
@click.option(
    "-c", "--camera", metavar="CLASS", help="Take snapshots with this celeriac.events.snapshot.Polaroid class."
)
@click.option(
    "-F",
    "--frequency",
    "--freq",
    "freq",
    type=click.FloatRange(min=0, min_open=True),
    default=1.0,
    metavar="SECONDS",
    help="Interval between snapshots or table updates. [default: 1]",
)
@click.option("-r", "--maxrate", metavar="RATE", help="Maximum snapshot rate, such as 10/m.")
@click.option("-l", "--loglevel", type=LEVEL, default="WARNING", metavar="LEVEL", help="Log level, with --logfile.")
@click.option("-f", "--logfile", metavar="FILE", help="Log file for a camera's output.")
@daemon_options
@pass_group("options", _EventsOptions)
@click.pass_obj
def events(invocation: Invocation, /, options: _EventsOptions) -> DeferredRun:
    """Monitor worker and task events."""
    if options.detach and not options.camera:
        raise CommandError("--detach would discard the events.", "Add --camera, or redirect --dump.", EXIT_USAGE)
    app, options = daemonize("events", invocation, options)
    if options.logfile:
        setup_logs(LogOptions(options.loglevel, options.logfile, redirect_stdouts=bool(options.camera)))
    return DeferredRun(lambda: _watch(invocation, app, options))


@report_fatal_error()
def _watch(invocation: Invocation, app: Celeriac, options: _EventsOptions) -> int:
    app.events.bus()  # report a misconfigured broker now instead of retrying
    if options.pidfile or options.detach:
        set_handler(Signals.SIGTERM, signal.default_int_handler)  # exit normally, which removes the pid file

    try:
        if options.camera:
            _run_camera(app, options.camera, options)
        elif options.dump or options.as_json:
            _dump(app, options.only, as_json=options.as_json)
        else:
            _show(invocation, app, options)
    except KeyboardInterrupt:
        return 0
    finally:
        app.close()
    return 0


def _dump(app: Celeriac, only: str, *, as_json: bool) -> None:
    from celeriac.events.dumper import Dumper

    dumper = Dumper()
    if not as_json:
        click.echo("-> evdump: starting capture...")

    def print_update(event: Event) -> None:
        line = JSON.dumps(event).decode() if as_json else dumper.line(event)
        click.echo(line)
        # Show each event immediately, also through a pipe.
        sys.stdout.flush()

    app.events.Receiver(handlers={"*": print_update}, routing_key=only).capture()


def _run_camera(app: Celeriac, class_path: str, options: _EventsOptions) -> None:
    make = _camera_class(class_path)
    state = app.events.State()
    try:
        camera = make(state, freq=options.freq, maxrate=options.maxrate)
    except ValueError as exc:
        raise CommandError(
            f"--maxrate: {exc}.", "Use a number per second, or a rate such as 10/m.", EXIT_USAGE
        ) from exc
    with camera:
        app.events.Receiver(handlers={"*": state.event}, routing_key=options.only).capture()


def _camera_class(path: str) -> Any:
    module, _, name = path.replace(":", ".").rpartition(".")
    try:
        with cwd_in_path():
            return getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError, ValueError) as exc:
        raise CommandError(
            f"--camera {path}: {exc}.", "Name a class, such as proj.monitor.Camera.", EXIT_USAGE
        ) from exc


def _show(invocation: Invocation, app: Celeriac, options: _EventsOptions) -> None:
    if not sys.stdout.isatty():
        raise CommandError("The live table needs a terminal.", "Use --dump to print one line per event.", EXIT_USAGE)
    from celeriac.cli.commands.events.keys import KeyCommands
    from celeriac.cli.commands.events.live_table import live

    state = app.events.State()
    receiver = app.events.Receiver(handlers={"*": state.event}, routing_key=options.only)
    with live(invocation, state, options.freq, KeyCommands(app, state, receiver.stop)):
        receiver.capture()
