"""Create or upgrade the tables in SQL databases."""

from __future__ import annotations

import click

from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_CONFIG, CommandError
from celeriac.cli.invocation import Invocation, load_app

_EPILOG = """
\b
Examples:
  celeriac -A proj schema create          create the tables that are missing
  celeriac -A proj schema upgrade         also upgrade those of an older release
  celeriac -A proj schema sql > up.sql    print what upgrade would run, and change nothing
  celeriac -A proj -b postgresql://admin@host/name schema upgrade

The option create_tables does not apply to this command.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("action", type=click.Choice(["create", "upgrade", "sql"]))
@click.pass_obj
def schema(invocation: Invocation, /, action: str) -> int:
    """Create or upgrade the tables of the broker, the result backend and the state store in SQL databases."""
    servers = load_app(invocation).operations.servers
    changes = servers.migrate_schema(upgrade=action != "create", dry_run=action == "sql")
    if not changes:
        raise CommandError(
            "Neither the broker nor the result backend is in a SQL database.",
            "Other stores need no preparation. The SQLite store creates and upgrades its file when it is opened.",
            EXIT_CONFIG,
        )
    for change in changes:
        if action == "sql":
            click.echo("\n".join([f"-- {change.database}", *(f"{statement};" for statement in change.statements)]))
        else:
            click.echo(f"{change.database}: the tables are {'now' if change.statements else 'already'} up to date.")
    return 0
