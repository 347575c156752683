"""Show and change the weights of the keys of fair_by."""

from __future__ import annotations

import click

from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.admin import open_operations
from celeriac.cli.command import CliCommand, CliGroup, json_option, pass_json_on
from celeriac.cli.failure import EXIT_UNAVAILABLE, CommandError
from celeriac.cli.invocation import Invocation, load_app, notice
from celeriac.cli.output import as_data
from celeriac.cli.params import NAME

_EPILOG = """
\b
Examples:
  celeriac -A proj weights
  celeriac -A proj weights set tenant=acme 3     three starts in each of its turns
  celeriac -A proj weights clear tenant=acme     one again

A weight holds in all queues, and reaches the tasks that wait within five seconds.
"""


@click.group(cls=CliGroup, invoke_without_command=True, epilog=_EPILOG, subcommand_metavar="[COMMAND] ...")
@json_option
@click.pass_context
def weights(ctx: click.Context, /, wants_json: bool) -> None:
    """Show and change the weights of the keys of fair_by."""
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_weights, wants_json=wants_json)
    elif wants_json:
        pass_json_on(ctx)


@weights.command("list", cls=CliCommand)
@json_option
@click.pass_obj
def list_weights(invocation: Invocation, /, wants_json: bool) -> None:
    """List the keys with a weight above 1."""
    found = open_operations(load_app(invocation)).queues.weights()
    if wants_json:
        click.echo(as_data.dump([{"key": key, "weight": weight} for key, weight in found.items()]))
        return
    if not found:
        click.echo("No key has a weight, so all take equal turns.")
        return

    from rich.text import Text

    from celeriac.cli.output.tables import count, make_display, table

    rows = table(("key", False), ("weight", True))
    for key, weight in found.items():
        rows.add_row(Text(escape_controls(key)), count(weight))
    make_display(invocation).console.print(rows)


@weights.command("set", cls=CliCommand)
@click.argument("key", type=NAME)
@click.argument("weight", type=int)
@click.pass_obj
def set_weight(invocation: Invocation, /, key: str, weight: int) -> None:
    """Give KEY, such as tenant=acme, WEIGHT starts in each of its turns."""
    _change(invocation, key, weight)


@weights.command(cls=CliCommand)
@click.argument("key", type=NAME)
@click.pass_obj
def clear(invocation: Invocation, /, key: str) -> None:
    """Give KEY the weight 1 again."""
    _change(invocation, key, 1)


def _change(invocation: Invocation, key: str, weight: int) -> None:
    operations = open_operations(load_app(invocation))
    if not operations.queues.has_weights():
        raise CommandError(
            f"The {operations.servers.broker_facts().name} broker does not keep tasks by key, so it has no weights.",
            "That needs SQLite, Redis, PostgreSQL or MySQL. Here, use a queue for each tier.",
            EXIT_UNAVAILABLE,
        )

    before = operations.queues.weight(key)
    operations.queues.set_weight(key, weight)
    if before == weight:
        notice(invocation, f"No change: the weight was already {weight}.")
    else:
        click.echo(
            escape_controls(f"The weight of {operations.tasks.shown_words(key)} is now {weight}; it was {before}.")
        )

    # Commands do not show a `NoEffectWarning`, such as that of `set_weight`.
    if weight > 1 and (doubt := operations.queues.weight_warning(key) or operations.queues.weight_note(key)):
        ending = "" if doubt.endswith("?") else "."
        notice(invocation, escape_controls(f"{doubt[0].upper()}{doubt[1:]}{ending}"))
