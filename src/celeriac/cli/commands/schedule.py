"""List and change periodic tasks.

Each periodic task is defined in the app's code, in the store, or in the code with changes in the store, which
`EntryInfo.source` calls ``edited``. `EntryInfo.entry` is None if its definition is invalid.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct
from msgspec.structs import asdict

from celeriac._core.model.calls.hidden import in_signature_values
from celeriac._core.model.times.iso import moment_at, parse_iso
from celeriac._core.rules.options import with_reprs
from celeriac._core.runtime.plain_text import escape_controls
from celeriac._core.wire.saferepr import saferepr
from celeriac.beat import EntryInfo, EntryNotFound, InvalidEntry, Schedules
from celeriac.beat.catalog import as_shown
from celeriac.cli import params as cli_params
from celeriac.cli.command import CliCommand, CliGroup, json_option, suggest_task, without_none
from celeriac.cli.failure import EXIT_DATA, EXIT_FAILED, EXIT_USAGE, CommandError
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app, load_tasks, notice, suggest_command
from celeriac.cli.output import as_data
from celeriac.cli.typed_options import pass_group, stacked
from celeriac.schedules import solar
from celeriac.schedules.names import listed_name, stored_name, with_shown_names
from celeriac.schedules.text import describe_schedule

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_EPILOG = """
\b
Examples:
  celeriac -A proj schedule list
  celeriac -A proj schedule add report proj.report --cron '30 7 * * mon-fri' --timezone Europe/Berlin
  celeriac -A proj schedule add poll proj.poll --every 30s --overlap skip
  celeriac -A proj schedule next report      show the coming runs
  celeriac -A proj schedule pause poll
  celeriac -A proj schedule trigger report   run it now

Running schedulers follow these changes within a second.
"""

_CALL_OPTIONS = ("queue", "priority", "expires")
_TIME_FORMAT = "%a %Y-%m-%d %H:%M:%S %Z"


def _solar(text: str) -> solar:
    event, *coordinates = text.split(",")
    if len(coordinates) != 2:
        raise ValueError(f"{text!r} is not EVENT,LATITUDE,LONGITUDE")
    latitude, longitude = coordinates
    return solar(event, float(latitude), float(longitude))


class _EntryOptions(Struct, frozen=True):
    """The options that describe an entry. None stands for one that was not given."""

    every: float | None
    cron: str | None
    at: datetime | None
    solar: solar | None
    args: list[Any] | None
    kwargs: dict[str, Any] | None
    timezone: str | None
    missed: str | None
    deadline_s: float | None
    overlap: str | None
    jitter_s: float | None
    expires: float | None
    queue: str | None
    priority: int | None
    options: dict[str, Any] | None


_entry_options = stacked(
    click.option("--every", type=cli_params.DURATION, metavar="DURATION", help="Run at an interval: 30s, 5m, 2h, 1d."),
    click.option("--cron", metavar="'M H DOM MON DOW'", help="Run at the times of a crontab."),
    click.option("--at", type=parse_iso, metavar="TIME", help="Run once, as in 2030-01-31T09:00."),
    click.option("--solar", type=_solar, metavar="EVENT,LAT,LON", help="Run at a solar event: sunrise,51.5,-0.13."),
    click.option("-a", "--args", type=cli_params.JSON_LIST, metavar="JSON", help="Positional arguments."),
    click.option("-k", "--kwargs", type=cli_params.JSON_OBJECT, metavar="JSON", help="Keyword arguments."),
    click.option("--timezone", metavar="ZONE", help="Time zone, such as Europe/Berlin. [default: the app's]"),
    click.option("--missed", type=click.Choice(["once", "skip", "all"]), help="Runs to send after an outage. [default: once]"),
    click.option("--deadline", "deadline_s", type=cli_params.DURATION, metavar="DURATION", help="Leave out missed runs older than this."),
    click.option("--overlap", type=click.Choice(["allow", "skip"]), help="Whether a run may start before the last has finished."),
    click.option("--jitter", "jitter_s", type=cli_params.DURATION, metavar="DURATION", help="Delay each run by up to this."),
    click.option("--expires", type=cli_params.DURATION, metavar="DURATION", help="Discard a run that has not started by then."),
    click.option("--queue", type=cli_params.NAME, metavar="NAME", help="Send to this queue."),
    click.option("--priority", type=int, metavar="N", help="Send with this priority."),
    click.option("--options", type=cli_params.JSON_OBJECT, metavar="JSON", help="All options of apply_async."),
    pass_group("described", _EntryOptions),
)  # fmt: skip
"""Adds the options that describe an entry, and passes them as `described`."""


def _fields(described: _EntryOptions, options: Any = None) -> dict[str, Any]:
    """Convert the command-line options in `described` to the fields of an entry.

    ``--queue``, ``--priority`` and ``--expires`` are options of `apply_async`, which an entry keeps together in its
    field ``options``. They are merged into ``--options`` if that is given, and otherwise into the argument `options`,
    which is the current value of that field.
    """
    fields = without_none(asdict(described))
    given = [fields.pop(name) for name in ("every", "cron", "at", "solar") if name in fields]
    if len(given) > 1:
        raise CommandError("An entry has one schedule.", "Give one of --every, --cron, --at and --solar.", EXIT_USAGE)
    if given:
        fields["schedule"] = given[0]
    call = {name: fields.pop(name) for name in _CALL_OPTIONS if name in fields}
    if call:
        fields["options"] = {**fields.get("options", options or {}), **call}
    return fields


@contextmanager
def _schedules(invocation: Invocation) -> Iterator[Schedules]:
    app = load_app(invocation)
    if app.conf["beat_scheduler"]:
        notice(invocation, "beat_scheduler is set. Only the default scheduler uses the entries and runs shown here.")

    try:
        with cwd_in_path():
            load_tasks(app)
            yield app._celeriac.schedules
    except EntryNotFound as exc:
        raise CommandError(str(exc), f"List them with: {suggest_command('schedule list')}", EXIT_FAILED) from exc
    except InvalidEntry as exc:
        raise CommandError(with_shown_names(app, str(exc)), "Nothing was changed.", EXIT_DATA) from exc
    finally:
        app.close()


@click.group(cls=CliGroup, invoke_without_command=True, epilog=_EPILOG, subcommand_metavar="[COMMAND] ...")
@click.pass_context
def schedule(ctx: click.Context, /) -> None:
    """List and change periodic tasks."""
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_entries)


@schedule.command("list", cls=CliCommand)
@json_option
@click.pass_obj
def list_entries(invocation: Invocation, /, wants_json: bool) -> None:
    """List the periodic tasks, with times in the local time zone."""
    with _schedules(invocation) as schedules:
        app = load_app(invocation)
        stored = schedules.list()
        infos = [as_shown(app, info) for info in stored]
        if wants_json:
            click.echo(as_data.dump([_as_dict(app, info) for info in infos]))
        elif infos:
            _show(invocation, infos)
            for warning in app._celeriac.operations.health.of_schedules(stored)[:1]:
                notice(invocation, warning.text)
        else:
            click.echo("There are no periodic tasks.")

        known = load_tasks(app)
        for info in infos:
            if info.entry is not None and (task := info.entry.task) not in app.tasks:
                notice(invocation, f"{info.name}: this app has no task {task!r}.{suggest_task(task, known)}")


@schedule.command(cls=CliCommand)
@click.argument("name", type=cli_params.NAME)
@click.argument("task", type=cli_params.NAME)
@_entry_options
@click.option("--replace", is_flag=True, help="Replace a stored entry of that name. A paused one stays paused.")
@click.pass_obj
def add(invocation: Invocation, /, name: str, task: str, described: _EntryOptions, replace: bool) -> None:
    """Add a periodic task to the store."""
    fields = _fields(described)
    if "schedule" not in fields:
        raise CommandError("The schedule is missing.", "Give --every, --cron, --at or --solar.", EXIT_USAGE)
    with _schedules(invocation) as schedules:
        info = schedules.add(name, task, replace=replace, **fields)
        _confirm("Added", name, info)
        _warn_if_past(invocation, described.at, info)


@schedule.command(cls=CliCommand)
@click.argument("name")
@click.option("--task", type=cli_params.NAME, metavar="NAME", help="Run this task instead.")
@_entry_options
@click.pass_obj
def edit(invocation: Invocation, /, name: str, task: str | None, described: _EntryOptions) -> None:
    """Change a periodic task. `remove` undoes the changes to one in the code."""
    with _schedules(invocation) as schedules:
        key = stored_name(load_app(invocation), name)
        entry = schedules.get(key).entry
        fields = _fields(described, entry and entry.options)
        if task is not None:
            fields["task"] = task

        info = schedules.edit(key, **fields)
        _confirm("Changed", name, info)
        _warn_if_past(invocation, described.at, info)


@schedule.command(cls=CliCommand)
@click.argument("name")
@click.pass_obj
def pause(invocation: Invocation, /, name: str) -> None:
    """Stop sending a periodic task."""
    with _schedules(invocation) as schedules:
        key = stored_name(load_app(invocation), name)
        entry = schedules.get(key).entry
        was_paused = entry is not None and not entry.enabled
        _confirm("Already paused:" if was_paused else "Paused", name, schedules.pause(key))


@schedule.command(cls=CliCommand)
@click.argument("name")
@click.pass_obj
def resume(invocation: Invocation, /, name: str) -> None:
    """Resume a paused periodic task, without the runs of the pause."""
    with _schedules(invocation) as schedules:
        key = stored_name(load_app(invocation), name)
        entry = schedules.get(key).entry
        was_enabled = entry is not None and entry.enabled
        _confirm("Was not paused:" if was_enabled else "Resumed", name, schedules.resume(key))


@schedule.command(cls=CliCommand)
@click.argument("name")
@click.pass_obj
def trigger(invocation: Invocation, /, name: str) -> None:
    """Run a periodic task now, and print the id of the call."""
    with _schedules(invocation) as schedules:
        key = stored_name(load_app(invocation), name)
        click.echo(schedules.trigger(key).id)


@schedule.command(cls=CliCommand)
@click.argument("name")
@click.pass_obj
def remove(invocation: Invocation, /, name: str) -> None:
    """Remove a stored periodic task, or the changes to one in the code."""
    with _schedules(invocation) as schedules:
        key = stored_name(load_app(invocation), name)
        is_edited = key in {info.name for info in schedules.list() if info.source == "edited"}
        schedules.remove(key)
        click.echo(f"Restored {name} as it is in the code." if is_edited else f"Removed {name}.")


@schedule.command(cls=CliCommand)
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.pass_obj
def sign(invocation: Invocation, /, names: Sequence[str]) -> None:
    """Show stored periodic tasks, and sign or encrypt those that you confirm."""

    def approve(name: str, fields: str, refusal: str | None) -> bool:
        """Ask whether to sign a stored entry. `refusal` says why its present signature is refused, if it is."""
        shown = listed_name(load_app(invocation), name)
        if names and name not in names and shown not in names:
            return False
        # Quoted, because control characters could hide a part of a forged entry.
        click.echo(f"{shown!r} ({'trusted' if refusal is None else 'NOT TRUSTED'}): {fields!r}")
        return click.confirm("Sign it?")

    with _schedules(invocation) as schedules:
        signed = [listed_name(load_app(invocation), name) for name in schedules.sign(approve)]
        click.echo(f"Signed: {', '.join(signed) or 'nothing'}")


@schedule.command("next", cls=CliCommand)
@click.argument("name", required=False)
@click.option(
    "-n", "--count", type=click.IntRange(1, 10_000), default=5, metavar="N", help="Number of runs. [default: 5]"
)
@click.pass_obj
def next_runs(invocation: Invocation, /, name: str | None, count: int) -> None:
    """Show the coming runs of one periodic task, or of all, in local time."""
    with _schedules(invocation) as schedules:
        app = load_app(invocation)
        if name is None:
            first = sorted((info.next_run_at.timestamp(), info.name) for info in schedules.list() if info.next_run_at)
            names = [each for _, each in first[:count]]
        else:
            names = [stored_name(app, name)]
            entry = schedules.get(names[0]).entry
            if entry is not None and not entry.enabled:
                click.echo(f"{name} is paused. If it were resumed now, it would run at these times:")
        runs = [(at.timestamp(), listed_name(app, each), at) for each in names for at in schedules.next(each, count)]

    for _, each, at in sorted(runs)[:count]:
        # If the entry's own time zone differs from the local one, the time is also shown in that zone.
        own = "" if at.utcoffset() == moment_at(at.timestamp(), None).utcoffset() else f"  ({at:{_TIME_FORMAT}})"
        click.echo(f"{_local(at)}  {each}{own}")
    if not runs:
        click.echo("There are no coming runs.")


def _local(moment: datetime | None) -> str:
    return "-" if moment is None else f"{moment_at(moment.timestamp(), None):{_TIME_FORMAT}}"


def _confirm(action: str, name: str, info: EntryInfo) -> None:
    click.echo(f"{action} {name}." + (f" Next run: {_local(info.next_run_at)}" if info.next_run_at else ""))


def _warn_if_past(invocation: Invocation, at: datetime | None, info: EntryInfo) -> None:
    """Warn if the time of ``--at`` has passed. A paused entry has no next run either, and gets no warning."""
    is_active = info.entry is not None and info.entry.enabled
    if at is not None and is_active and info.next_run_at is None:
        notice(
            invocation,
            f"Warning: {at.isoformat()} has passed, so its run counts as missed. A scheduler sends it at once, "
            "unless it has done so already, or --missed skip or --deadline leaves it out.",
        )


def _plain(value: Any) -> Any:
    """Return a value as JSON data, with the repr of everything that JSON has no type for."""
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(item) for item in value]
    return value if value is None or isinstance(value, (str, int, float)) else saferepr(value)


def _as_dict(app: Celeriac, info: EntryInfo) -> dict[str, Any]:
    times = {"next_run_at": info.next_run_at, "last_run_at": info.last_run_at, "overdue_since": info.overdue_since}
    data: dict[str, Any] = {"name": info.name, "source": info.source, "error": info.error}
    if info.entry is not None:
        entry = info.entry
        data |= {
            "task": entry.task,
            "schedule": describe_schedule(entry.schedule),
            "timezone": entry.timezone and str(entry.timezone),
        }

        # Secret arguments are not printed. `hidden` masks those that the app hides, and `with_reprs` shows the entry's
        # `argsrepr` and `kwargsrepr`, if it has them, in place of the arguments.
        hidden_of = app._celeriac.operations.tasks.hidden_arguments
        hidden = hidden_of(entry.task)
        args, kwargs = hidden.in_values(entry.args, entry.kwargs)
        call = {
            "args": args,
            "kwargs": kwargs,
            "options": entry.options if hidden.is_all else hidden.in_value(entry.options),
        }
        data |= with_reprs(_plain(in_signature_values(hidden_of, call)))
        data |= {name: getattr(entry, name) for name in ("enabled", "missed", "deadline_s", "overlap", "jitter_s")}

    return {
        **data,
        **{name: moment and moment.isoformat() for name, moment in times.items()},
        "last_task_id": info.last_task_id,
        "total_run_count": info.total_run_count,
    }


def _show(invocation: Invocation, infos: Sequence[EntryInfo]) -> None:
    from rich.text import Text

    from celeriac.cli.output.tables import count, make_display, table

    titles = ("name", "task", "schedule", "next run", "last run", "runs", "source")
    rows = table(*((title, title == "runs") for title in titles))
    for info in infos:
        entry = info.entry
        if entry is None:
            cells = [Text(""), Text(""), Text("invalid", style="red")]
        else:
            coming = Text(_local(info.next_run_at)) if entry.enabled else Text("paused", style="yellow")
            if info.overdue_since:
                coming = Text(f"overdue since {_local(info.overdue_since)}", style="red")
            cells = [Text(entry.task), Text(describe_schedule(entry.schedule)), coming]
        rows.add_row(Text(str(info.name)), *cells, _local(info.last_run_at), count(info.total_run_count), info.source)
    make_display(invocation).console.print(rows)

    for info in infos:
        if info.error:
            click.echo(
                f"{'Not scheduled' if info.entry is None else 'Ignored'}: {escape_controls(str(info.error))}", err=True
            )
