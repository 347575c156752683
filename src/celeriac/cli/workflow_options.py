"""The options that select workflows, which `workflows` and `cancel` share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from celeriac.cli.filters import match_option
from celeriac.cli.typed_options import pass_group
from celeriac.operations import WorkflowFilter, WorkflowTab

FILTER_OPTIONS = "--state, --task, --awaits, --match"
"""The names of the options, for an error."""


def filter_options(*states: WorkflowTab) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add the options of a `WorkflowFilter`, and pass them as `wanted`. `states` are the choices of ``--state``."""

    def add_to(command: Callable[..., Any]) -> Callable[..., Any]:
        command = pass_group("wanted", WorkflowFilter)(command)
        for option in reversed((
            click.option("--state", type=click.Choice(states), help="Only workflows in this state."),
            click.option("--task", metavar="NAME", help="Only this durable task, or canvases that begin, end or fail with it."),
            click.option("--awaits", metavar="NAME", help="Only those that wait for this event, or in this step."),
            match_option(),
        )):  # fmt: skip
            command = option(command)
        return command

    return add_to
