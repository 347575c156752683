"""Run failed tasks and dead letters again."""

from __future__ import annotations

from typing import Any

import click

from celeriac.cli.admin import open_operations
from celeriac.cli.bulk import BulkWords, bulk_options, run_bulk
from celeriac.cli.command import CliCommand
from celeriac.cli.failure_options import selected_failures, selection_options
from celeriac.cli.invocation import Invocation, load_app, notice

_EPILOG = """
\b
Examples:
  celeriac -A proj retry ID ID
  celeriac -A proj retry --task proj.charge --error KeyError --since 2h --dry-run
  celeriac -A proj retry --match 'timeout tenant=acme' --yes

A task keeps its id, and its workflow resumes. After an interruption, run the same command again for the rest.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@selection_options
@bulk_options
@click.pass_obj
def retry(invocation: Invocation, /, **params: Any) -> int:
    """Run failed tasks and dead letters again. Use - to read ids from standard input."""
    selection = selected_failures(params)
    operations = open_operations(load_app(invocation))
    if not (params["ids"] or operations.servers.keeps_failures()):
        notice(
            invocation, f"The {operations.servers.broker_facts().name} broker keeps only dead letters, not failures."
        )
    words = BulkWords("Retry", "Retried", "task")
    return run_bulk(operations.failures.retrying(selection), words, params, must_confirm=not params["ids"])
