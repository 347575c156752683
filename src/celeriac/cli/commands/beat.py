"""Start a scheduler that sends periodic tasks."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import click
from msgspec.structs import asdict, replace

from celeriac.cli import params as cli_params
from celeriac.cli.command import DeferredRun, OverridableCommand
from celeriac.cli.daemon import DaemonOptions, daemon_options, daemonize, release_terminal
from celeriac.cli.extra_settings import read_settings
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_tasks
from celeriac.cli.node_name import node_name
from celeriac.cli.typed_options import pass_group

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_EPILOG = """
\b
Examples:
  celeriac -A proj beat -l info        send periodic tasks, and log each one
  celeriac -A proj beat -S django      take the schedule from django-celery-beat
  celeriac -A proj schedule list       show the periodic tasks

Any number of schedulers may run, unless the banner says otherwise. Each due task runs once.
"""


class _BeatOptions(DaemonOptions, frozen=True):
    """The options of ``beat``, named as the keyword arguments of ``app.Beat``."""

    scheduler: str | None = None
    schedule: str | None = None
    max_interval: float | None = None
    remote_control: bool | None = None
    loglevel: str | None = None
    settings: Sequence[str] = ()


class _BeatCommand(OverridableCommand):
    takes_appended_options = True  # they go to ``app.Beat``, whose class the program may have replaced


@click.command(cls=_BeatCommand, epilog=_EPILOG)
@click.option("-S", "--scheduler", metavar="CLASS", help="Scheduler class, as module:Class or an alias.")
@click.option(
    "-s", "--schedule", metavar="FILE", help="State file, if there is no state store. [default: celerybeat-schedule]"
)
@click.option(
    "--max-interval",
    type=cli_params.OrEmpty(click.FloatRange(min=0)),
    metavar="SECONDS",
    help="Longest time between two checks of the schedule.",
)
@click.option(
    "--enable-remote-control/--no-enable-remote-control",
    "remote_control",
    default=None,
    help="Answer `celeriac inspect ping`, for health checks.",
)
@click.option("-n", "--hostname", metavar="NAME", help="Node name for pings. [default: celerybeat@%h]")
@click.option(
    "-l", "--loglevel", type=cli_params.LEVEL, default="WARNING", metavar="LEVEL", help="Log level: debug, info, ..."
)
@click.option("-f", "--logfile", metavar="FILE", help="Log file.")
@daemon_options
@click.argument("settings", nargs=-1, type=click.UNPROCESSED, metavar="[-- SETTING=VALUE ...]")
@pass_group("options", _BeatOptions)
@click.pass_obj
def beat(invocation: Invocation, /, options: _BeatOptions, **appended: object) -> DeferredRun:
    """Start a scheduler that sends periodic tasks."""
    extra = read_settings(options.settings)
    options = replace(options, hostname=node_name(options.hostname, socket.gethostname(), default_name="celerybeat"))
    app, options = daemonize("beat", invocation, options, keeps_terminal=True)
    app.conf.update(extra)
    return DeferredRun(lambda: _run(invocation, app, options, appended))


def _run(invocation: Invocation, app: Celeriac, options: _BeatOptions, appended: Mapping[str, object]) -> int:
    from celeriac.beat.service import scheduler_class

    with cwd_in_path():
        load_tasks(app)
        arguments = {**asdict(options), **appended}
        arguments["scheduler"] = scheduler_class(options.scheduler or app.conf["beat_scheduler"])
        with app._celeriac.monitor_warnings():
            release_terminal()
            app.Beat(quiet=invocation.quiet, **arguments).run()
    return 0
