"""Send a task and print its id or result."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct
from msgspec.structs import asdict

from celeriac.cli import params as cli_params
from celeriac.cli.command import OverridableCommand, suggest_task, without_none
from celeriac.cli.failure import EXIT_NOT_YET, EXIT_USAGE, CommandError
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app, notice, suggest_command
from celeriac.cli.output.outcome import as_json, print_result, read_result, reason_for_delay
from celeriac.cli.typed_options import pass_group

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac
    from celeriac.app.task import Task
    from celeriac.result import AsyncResult

_EPILOG = """
\b
Examples:
  celeriac -A proj call proj.add -a '[2, 3]'              print the task id
  celeriac -A proj call proj.add -a '[2, 3]' --wait 10    also print the result
  celeriac -A proj call proj.mail -k '{"to": "x@y.z"}' --countdown 5m
  celeriac -A proj call proj.mail --eta 2030-01-01T08:00:00Z --expires 2030-01-01T09:00:00Z

\b
Exit code with --wait: 0 success, 1 the task failed, 75 no result in time.
"""


class _SendOptions(Struct, frozen=True):
    """The options that are passed to `apply_async` under their own names. None stands for one that was not given."""

    queue: str | None
    exchange: str | None
    routing_key: str | None
    countdown: float | None
    eta: datetime | None
    expires: float | datetime | None
    priority: int | str | None
    serializer: str | None
    task_id: str | None


@click.command(cls=OverridableCommand, epilog=_EPILOG)
@click.argument("name", type=cli_params.NAME)
@click.option("-a", "--args", type=cli_params.JSON_LIST, metavar="JSON", help="Positional arguments: '[2, 3]'")
@click.option("-k", "--kwargs", type=cli_params.JSON_OBJECT, metavar="JSON", help="Keyword arguments: '{\"x\": 2}'")
@click.option("--queue", type=cli_params.NAME, metavar="NAME", help="Queue to send the task to.")
@click.option("--exchange", metavar="NAME", help="Exchange to publish to; use with --routing-key.")
@click.option("--routing-key", metavar="KEY", help="Routing key for the exchange.")
@click.option("--countdown", type=cli_params.FROM_NOW, metavar="DURATION", help="Delay the task: 30s, 5m, or seconds.")
@click.option(
    "--eta", type=cli_params.DATETIME, metavar="TIME", help="Earliest start, with its zone: 2030-01-01T08:00:00Z"
)
@click.option(
    "--expires",
    type=cli_params.SECONDS_OR_DATETIME,
    metavar="TIME",
    help="Expiry time with its zone, or from now: 1h, or seconds.",
)
@click.option("--priority", type=cli_params.PRIORITY, metavar="P", help="high, normal, low, or a number.")
@click.option("--serializer", metavar="NAME", help="Serializer to use; workers must accept it. [default: the task's]")
@click.option("--id", "task_id", metavar="ID", help="Use this task id instead of generating one.")
@click.option(
    "--wait", "wait_s", type=click.FloatRange(min=0), metavar="SECONDS", help="Wait this long for the result."
)
@click.option("--traceback", is_flag=True, help="With --wait: print the traceback if the task failed.")
@click.option("--json", "wants_json", is_flag=True, help="With --wait: print the result as JSON.")
@pass_group("sending", _SendOptions)
@click.pass_obj
def call(
    invocation: Invocation,
    /,
    name: str,
    args: list[Any] | None,
    kwargs: dict[str, Any] | None,
    sending: _SendOptions,
    wait_s: float | None,
    traceback: bool,
    wants_json: bool,
) -> int:
    """Send the task NAME and print its id. With --wait, also print its result."""
    app = load_app(invocation)
    _check_times(sending)

    options = without_none(asdict(sending))
    result = _send(invocation, app, name, args=args or [], kwargs=kwargs or {}, options=options)
    if wait_s is None:
        click.echo(result.id)
        return 0

    if not wants_json:
        click.echo(result.id)
    answer = read_result(result, wait_s)
    if wants_json:
        click.echo(as_json(answer))
    elif answer.exit_code == EXIT_NOT_YET:
        raise CommandError(
            f"No result within {wait_s:g} s (state {answer.state}). {reason_for_delay(result)}".rstrip(),
            f"Look again with: {suggest_command(f'result {answer.id} --wait 10')}",
            EXIT_NOT_YET,
        )
    else:
        print_result(answer, traceback)
    return answer.exit_code


def _check_times(sending: _SendOptions) -> None:
    if sending.eta is not None and sending.countdown is not None:
        raise CommandError("--eta and --countdown cannot be combined.", "Use only one of them.", EXIT_USAGE)
    eta = sending.eta
    expires = sending.expires
    if isinstance(expires, float) and isinstance(eta, datetime):
        expires = datetime.now(eta.tzinfo) + timedelta(seconds=expires)
    if isinstance(eta, datetime) and isinstance(expires, datetime) and expires <= eta:
        raise CommandError(
            "The task would expire before its start time.", "Use a later --expires or an earlier --eta.", EXIT_USAGE
        )


def _send(
    invocation: Invocation, app: Celeriac, name: str, args: list[Any], kwargs: dict[str, Any], options: dict[str, Any]
) -> AsyncResult[Any]:
    """Send through the task object if the app has it, which applies its options and checks the arguments.

    Otherwise send by name.
    """
    if invocation.names_app:
        with cwd_in_path():
            tasks = app._celeriac.load_tasks()
        if name in tasks:
            return _call_known(tasks[name], args, kwargs, options)
        text = f"This app has no task {name!r}. Sending it anyway; it will wait for a worker that has it."
        notice(invocation, text + suggest_task(name, list(tasks)))
    return app.send_task(name, tuple(args), kwargs, **options)


def _call_known(
    task: Task[Any, Any], args: list[Any], kwargs: dict[str, Any], options: dict[str, Any]
) -> AsyncResult[Any]:
    try:
        return task.apply_async(tuple(args), kwargs, **options)
    except TypeError as exc:
        raise CommandError(
            f"{task.name} does not accept these arguments: {exc}",
            "Pass positional arguments with -a '[...]' and keyword arguments with -k '{...}'.",
            EXIT_USAGE,
        ) from exc
    except ValueError as exc:
        raise CommandError(f"{task.name} does not accept this call: {exc}", "Change its options.", EXIT_USAGE) from exc
