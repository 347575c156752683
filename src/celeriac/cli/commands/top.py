"""Show which tasks are slow, or use most CPU time and memory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click
from msgspec import to_builtins
from msgspec.structs import replace

from celeriac._core.rules.durations import format_duration
from celeriac.cli.command import CliCommand, json_option
from celeriac.cli.failure import CommandError
from celeriac.cli.invocation import Invocation, suggest_command, using_app
from celeriac.cli.output import as_data
from celeriac.cli.output.text import one_line

if TYPE_CHECKING:
    from celeriac.operations import Outlier, RunStats, TaskStats
    from celeriac.operations.monitoring.activity import Period
    from celeriac.operations.monitoring.stats import SortOrder

_PERIODS = ("5m", "1h", "24h", "7d")
_ORDERS = (
    "time",
    "runs",
    "failures",
    "retries",
    "discarded",
    "wait-p50",
    "wait-p95",
    "p50",
    "p95",
    "cpu",
    "memory",
    "peak",
)
_NUMBER_COLUMNS = (
    "runs",
    "failed",
    "retried",
    "wait p50",
    "wait p95",
    "run p50",
    "run p95",
    "time",
    "cpu",
    "memory",
    "peak",
)
_REASON_WORDS = {"revoked": "cancelled"}
_NO_RUNS_HINT = (
    "Workers record statistics every five seconds, by default on SQLite, Redis and SQL databases (worker_task_stats)."
)
_EPILOG = """
\b
Examples:
  celeriac -A proj top
  celeriac -A proj top --period 7d --sort memory
  celeriac -A proj top proj.export             by the values of its stats_by or fair_by

time, cpu and memory are sums over all runs. memory is what the runs have left in their processes.
peak is the most that one run has added, even for a moment.
discarded counts the calls that ended without running, such as those that expired.

\b
Exit code: 0, or 1 if TASK has no run and no discarded call in the period.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("task", metavar="[TASK]", required=False)
@click.option("--period", type=click.Choice(_PERIODS), default="1h", show_default=True, help="How far to look back.")
@click.option("--sort", type=click.Choice(_ORDERS), help="The greatest comes first.  [default: time; with TASK, p95]")
@click.option("-n", "--limit", type=click.IntRange(min=0), default=20, show_default=True, help="Rows; 0 for all.")
@json_option
@click.pass_obj
def top(
    invocation: Invocation, /, *, task: str | None, period: Period, sort: SortOrder | None, limit: int, wants_json: bool
) -> None:
    """Show the wait, run time, CPU time and memory of each task, or of TASK for each value of an argument."""
    shown = slice(limit or None)
    with using_app(invocation) as app:
        stats = app._celeriac.operations.stats
        if task is not None:
            found = stats.get(task, period, sort=sort or "p95")
            _show_task(invocation, replace(found, values=found.values[shown]), period, wants_json)
            return
        tasks = stats.list(period, sort=sort or "time")
        outliers = stats.outliers(period)

    if wants_json:
        click.echo(as_data.dump(to_builtins({"tasks": tasks[shown], "outliers": outliers})))
    elif not tasks:
        click.echo(f"No run is recorded in the last {period}. {_NO_RUNS_HINT}")
    else:
        _print_table(invocation, "task", tasks[shown])
        _print_discarded(tasks)  # also beyond the limit: a task that never runs is last by time
        for outlier in outliers:
            click.echo(one_line(_describe(outlier)), err=True)


def _show_task(invocation: Invocation, found: TaskStats, period: Period, wants_json: bool) -> None:
    total = found.total
    if not (total.runs or total.discarded or total.loop_blocked_s):
        hint = f"`{suggest_command('top --period 7d')}` lists the tasks that have run. {_NO_RUNS_HINT}"
        raise CommandError(f"No run of {total.name} is recorded in the last {period}.", hint)

    if wants_json:
        click.echo(as_data.dump(to_builtins(found)))
        return

    if total.split_by is None:
        _print_table(invocation, "task", [total])
        click.echo("To see it for each customer or other argument, give the task the option stats_by.", err=True)
    else:
        _print_table(invocation, total.split_by, [replace(total, name="(all)"), *found.values])

    _print_discarded([total])
    if total.loop_blocked_s:
        click.echo(one_line(_describe_blocking(total)), err=True)


def _print_discarded(tasks: Sequence[RunStats]) -> None:
    for task in tasks:
        if task.discarded:
            counts = sorted(task.discarded_by_reason.items())
            reasons = ", ".join(f"{count:,} {_REASON_WORDS.get(reason, reason)}" for reason, count in counts)
            click.echo(one_line(f"Calls of {task.name} ended without running: {reasons}."), err=True)


def _print_table(invocation: Invocation, title: str, rows: Sequence[RunStats]) -> None:
    from rich.text import Text  # imported lazily: rich is slow to import

    from celeriac.cli.output.tables import count, make_display, table

    has_discarded = any(row.discarded for row in rows)  # rare, and the table is wide
    columns = (*_NUMBER_COLUMNS, "discarded") if has_discarded else _NUMBER_COLUMNS
    made = table((title, False), *((name, True) for name in columns))

    for row in rows:
        times_s = (row.wait_p50_s, row.wait_p95_s, row.run_p50_s, row.run_p95_s, row.run_total_s, row.cpu_s)
        made.add_row(
            Text(one_line(row.name)),
            count(row.runs),
            count(row.failures, "red"),
            count(row.retries, "yellow"),
            *map(_duration, times_s),
            "-" if row.memory_growth_bytes is None else f"{row.memory_growth_bytes / 2**20:+,.1f} MB",
            "-" if row.memory_peak_bytes is None else f"{row.memory_peak_bytes / 2**20:,.0f} MB",
            *([count(row.discarded, "yellow")] if has_discarded else ()),
        )
    make_display(invocation).console.print(made)


def _describe(outlier: Outlier) -> str:
    stats = outlier.stats
    if outlier.kind == "blocked_loop":
        return _describe_blocking(stats)
    if outlier.kind == "memory_growth":
        return f"{outlier.task} has kept {(stats.memory_growth_bytes or 0) / 2**20:,.0f} MB in {stats.runs:,} runs."
    return (
        f"{outlier.task} is slow for {outlier.split_by}={stats.name}: {_duration(stats.run_p50_s)} a run, "
        f"against {_duration(outlier.usual_p50_s)} for the others."
    )


def _describe_blocking(stats: RunStats) -> str:
    return (
        f"{stats.name} has blocked the event loop for {_duration(stats.loop_blocked_s)}; "
        'use asyncio.to_thread or pool="prefork".'
    )


def _duration(seconds: float | None) -> str:
    return "-" if seconds is None else format_duration(seconds, shows_ms=True)
