"""The command ``worker``, which a program may also run by itself or add to a click group of its own."""

from __future__ import annotations

from typing import Any

import click

from celeriac._core.model.errors import CeleriacError
from celeriac._state import get_current_app
from celeriac.cli.commands.worker import worker
from celeriac.cli.failure import CommandError, to_command_error
from celeriac.cli.invocation import Invocation
from celeriac.cli.program import program
from celery.concurrency import get_available_pool_names

__all__ = ["WORKERS_POOL", "worker"]

WORKERS_POOL = click.Choice(get_available_pool_names())
"""The names of the pools. The option ``--pool`` does not depend on it, and also takes the path of a class."""

_prepare: Any = worker.callback


@click.pass_context
def _prepare_or_run(ctx: click.Context, /, **params: Any) -> Any:
    """Run the worker at once, unless Celeriac's group has called the command and runs what it returns."""
    if ctx.parent is not None and ctx.parent.command is program:
        return _prepare(**params)
    if not isinstance(ctx.obj, Invocation):
        ctx.obj = Invocation(app=getattr(ctx.obj, "app", None) or get_current_app())
    try:
        code = _prepare(**params).run()
    except (CommandError, CeleriacError) as error:
        failure = error if isinstance(error, CommandError) else to_command_error(error)
        failure.show()
        code = failure.exit_code
    return ctx.exit(code)


worker.callback = _prepare_or_run
