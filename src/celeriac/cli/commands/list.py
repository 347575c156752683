"""The ``celeriac list`` command, which shows the bindings of queues to exchanges."""

from __future__ import annotations

from contextlib import closing

import click

from celeriac.cli.command import CliCommand
from celeriac.cli.invocation import Invocation, load_app
from celeriac.model.ports import SupportsBindingList
from celeriac.settings.adapters import make_entities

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
    app = load_app(invocation)
    broker = app.make_broker()
    if isinstance(broker, SupportsBindingList):
        with closing(broker):
            broker.open()
            rows = broker.list_bindings()
    else:
        entities = make_entities(app.conf)
        rows = [
            (name, exchange.name, key)
            for name in sorted({*entities.names(), *app.router().queues})
            for exchange, key, _ in entities.queue(name).all_bindings
        ]
        if not invocation.quiet:
            click.echo("This broker cannot list its bindings; these are the ones that the app declares.", err=True)
    for queue, exchange_name, routing_key in (("Queue", "Exchange", "Routing Key"), ("-" * 16,) * 3, *rows):
        click.echo(f"{queue:<28} {exchange_name:<28} {routing_key}")
    return 0
