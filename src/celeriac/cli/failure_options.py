"""The options that select failures, which `failures` and `retry` share."""

from __future__ import annotations

from collections.abc import Sequence

import click

from celeriac.cli import params as cli_params
from celeriac.cli.bulk import read_selection
from celeriac.cli.filters import match_option
from celeriac.cli.typed_options import pass_group, stacked
from celeriac.operations import FailureFilter

filter_options = stacked(
    click.option("--task", metavar="NAME", help="Only this task."),
    click.option("--error", metavar="CLASS", help="Only this exception, such as KeyError."),
    click.option("--group", metavar="GROUP", help="Only this group of `celeriac failures`."),
    click.option("--queue", metavar="QUEUE", help="Only this queue."),
    click.option("--since", type=cli_params.SINCE, help="Only failures since then: 15m, 2h, 7d, or an ISO time."),
    click.option("--until", "--before", "until", type=cli_params.SINCE, help="Only failures up to then."),
    match_option(),
    click.option("--dead", is_flag=True, help="Only dead letters, or with --parked both kinds."),
    click.option("--parked", is_flag=True, help="Only parked tasks, which no other option selects."),
    pass_group("wanted", FailureFilter),
)
"""Adds the options of a `FailureFilter`, and passes them as `wanted`."""

selection_options = stacked(
    click.argument("ids", nargs=-1, metavar="[ID]... | -"),
    filter_options,
    click.option("--all", "everything", is_flag=True, help="All, except that parked tasks need --parked."),
)
"""Adds the parameters that `selected_failures` takes: `ids`, `wanted` and `everything`."""


def selected_failures(ids: Sequence[str], wanted: FailureFilter, *, everything: bool) -> list[str] | FailureFilter:
    """Return the ids or the filter of an action. Raises CommandError."""
    options = "--task, --error, --group, --queue, --since, --until, --match, --dead, --parked"
    return read_selection(ids, wanted, options, everything=everything)
