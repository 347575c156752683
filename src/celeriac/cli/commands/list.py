"""List the bindings of queues to exchanges."""

from __future__ import annotations

from contextlib import closing

import click

from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.command import CliCommand
from celeriac.cli.invocation import Invocation, load_app

_EPILOG = """
\b
Examples:
  celeriac -A proj list bindings

On Redis, these are the bindings stored on the server. Other brokers cannot be asked, so the app's are shown.
"""


@click.command("list", cls=CliCommand, epilog=_EPILOG)
@click.argument("what", type=click.Choice(["bindings"]), metavar="bindings", expose_value=False)
@click.pass_obj
def list(invocation: Invocation, /) -> int:  # noqa: A001 - a command has the name of its module
    """List the queue, exchange and routing key of each binding."""
    with closing(load_app(invocation)._celeriac.operations) as operations:
        bindings = operations.queues.stored_bindings()
    if bindings is None:
        bindings = operations.queues.declared_bindings()
        if not invocation.quiet:
            click.echo("This broker cannot list its bindings; these are the ones that the app declares.", err=True)
    rows = [(each.queue, each.exchange, each.routing_key) for each in bindings]
    for queue, exchange_name, routing_key in (("Queue", "Exchange", "Routing Key"), ("-" * 16,) * 3, *rows):
        click.echo(escape_controls(f"{queue:<28} {exchange_name:<28} {routing_key}"))
    return 0
