"""Confirmation prompts for irreversible actions."""

from __future__ import annotations

import sys

import click

from celeriac.cli.failure import EXIT_USAGE, CommandError


def confirm(question: str, flag: str) -> None:
    """Ask for confirmation on the terminal.

    Raises:
        CommandError: Standard input is not a terminal. The hint names `flag`, which skips the prompt.
        click.Abort: The user declined.
    """
    if not sys.stdin.isatty():
        raise CommandError(
            f"{question} Cannot ask for confirmation without a terminal.", f"Confirm with {flag}.", EXIT_USAGE
        )
    click.confirm(question, abort=True)
