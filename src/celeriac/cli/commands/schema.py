"""The ``celeriac schema`` command, which creates and upgrades the tables in SQL databases."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_CONFIG, CommandError
from celeriac.cli.invocation import Invocation, load_app
from celeriac.model.errors import ImproperlyConfigured

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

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
    for name, users in _tables_by_database(load_app(invocation)).items():
        found = [each.migrate(may_upgrade=action != "create", is_dry_run=action == "sql") for each in users]
        statements = dict.fromkeys(statement for some in found for statement in some)
        if action == "sql":
            click.echo("\n".join([f"-- {name}", *(f"{statement};" for statement in statements)]))
        else:
            click.echo(f"{name}: the tables are {'now' if statements else 'already'} up to date.")
    return 0


def _tables_by_database(app: Celeriac) -> dict[str, list[Any]]:
    """Return the ``sql_tables`` of the app's stores. Only the SQL adapter has them."""
    stores: list[object] = [app.make_broker(), app.make_backend()]
    with suppress(ImproperlyConfigured):  # an app need not have one
        stores.append(app.make_state_store("schema"))
    found: dict[str, list[Any]] = defaultdict(list)
    for store in stores:
        if (tables := getattr(store, "sql_tables", None)) is not None:
            found[tables.database.store_id].append(tables)
    if not found:
        raise CommandError(
            "Neither the broker nor the result backend is in a SQL database.",
            "Other stores need no preparation. The SQLite store creates and upgrades its file when it is opened.",
            EXIT_CONFIG,
        )
    return found
