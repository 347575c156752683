"""Show the queues and rights that the app needs, or create its tables."""

from __future__ import annotations

from collections.abc import Sequence

import click
import msgspec

from celeriac.cli.command import CliCommand, json_option
from celeriac.cli.failure import EXIT_CONFIG, CommandError
from celeriac.cli.filters import names_option
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.output import as_data

_EPILOG = """
\b
On RabbitMQ, Kafka and SQS, without connecting:
  celeriac -A proj schema                 show the queues, topics, groups and rights
  celeriac -A proj schema -Q reports      include a queue that only a call names
  celeriac -A proj schema grant           print only the commands or the policy

\b
In SQL databases:
  celeriac -A proj schema create          create the tables that are missing
  celeriac -A proj schema upgrade         also upgrade those of an older release
  celeriac -A proj schema sql > up.sql    print what upgrade would run, and change nothing
  celeriac -A proj -b postgresql://admin@host/name schema upgrade

The option create_tables does not apply to this command.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("action", type=click.Choice(["show", "grant", "create", "upgrade", "sql"]), default="show")
@names_option("-Q", "--queues", help="Include these queues too.")
@json_option
@click.pass_obj
def schema(invocation: Invocation, /, action: str, queues: Sequence[str] | None, wants_json: bool) -> int:
    """Show the queues and rights that the app needs on its broker, or create or upgrade its tables in SQL databases."""
    if action in {"show", "grant"}:
        _show_requirements(invocation, action, queues or (), wants_json)
    elif queues or wants_json:
        raise click.UsageError(f"-Q and --json do not apply to `{action}`")
    else:
        _migrate(invocation, action)
    return 0


def _show_requirements(invocation: Invocation, action: str, queues: Sequence[str], wants_json: bool) -> None:
    requirements = load_app(invocation)._celeriac.operations.servers.requirements(queues)
    if requirements is None:
        raise CommandError(
            "Queues and rights are listed only for RabbitMQ, Kafka and SQS.",
            "For the tables in a SQL database, run `celeriac schema sql`. The guide Security covers the other brokers.",
            EXIT_CONFIG,
        )

    if wants_json:
        click.echo(as_data.dump(msgspec.to_builtins(requirements)))
        return

    if action == "show":
        from celeriac.cli.output.tables import make_display, show_resources

        show_resources(make_display(invocation), requirements.resources)
        click.echo("\nWith -Q, add the queues that only calls or router functions name. To grant these rights:\n")
    click.echo(requirements.grant)


def _migrate(invocation: Invocation, action: str) -> None:
    servers = load_app(invocation)._celeriac.operations.servers
    changes = servers.migrate_schema(upgrade=action != "create", dry_run=action == "sql")
    if not changes:
        raise CommandError(
            "Neither the broker nor the result backend is in a SQL database.",
            "Other stores are prepared when they are used. `celeriac schema` shows what RabbitMQ, Kafka and SQS need.",
            EXIT_CONFIG,
        )

    for change in changes:
        if action == "sql":
            click.echo("\n".join([f"-- {change.database}", *(f"{statement};" for statement in change.statements)]))
        else:
            click.echo(f"{change.database}: the tables are {'now' if change.statements else 'already'} up to date.")
