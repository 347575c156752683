"""Check that no task is lost while processes are killed."""

from __future__ import annotations

import os
import secrets
import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import TYPE_CHECKING, get_args

import click

from celeriac._core.model.stores.urls import parse_url
from celeriac._core.rules.wording import counted
from celeriac._settings.addresses import broker_url
from celeriac.cli.command import DeferredRun
from celeriac.cli.extensions import StandaloneCommand
from celeriac.cli.failure import EXIT_FAILED, EXIT_USAGE, CommandError
from celeriac.cli.invocation import Invocation, load_app, notice
from celeriac.cli.params import DurationType
from celeriac_conformance.chaos.runner import (
    SUPPORTED_NAMES,
    SUPPORTED_SCHEMES,
    ChaosOutcome,
    ChaosPlan,
    ChaosProgress,
    as_json,
    run,
)
from celeriac_conformance.chaos.tasks import TASKS_OF_POOL, Workload
from celeriac_conformance.chaos.workers import COMMAND, ChaosError

if TYPE_CHECKING:
    from rich.console import Console

_EPILOG = """
\b
Examples:
  celeriac chaos                                     50,000 tasks, 8 workers, one kill per second
  celeriac chaos --tasks 2000 --workers 2 --kill-each 300ms
  celeriac chaos --workload ordered                  also check the order of the tasks of each key
  celeriac chaos --workload durable                  also send tasks twice, and cancel some
  celeriac chaos --workload bundle                   also check the counts and on_end of bundles
  celeriac -A proj chaos --tasks 5000                use the broker of proj, with a separate queue

Sends tasks to a separate queue while killing child, node and main processes with SIGKILL.
Without -A or -b, the test uses a SQLite file in a temporary directory.

\b
lost             tasks that were accepted but never reached a final state
completed twice  tasks with more than one final result; if the broker keeps no results, a kill
                 between sending the result and acknowledging the message causes this
out of order     tasks that started before an earlier one of their key was over, or durable
                 tasks that ran a recorded step again
wrong refunds    durable tasks that were cancelled after their charge and did not refund
                 it, or that refunded in any other case
wrong bundles    bundles whose counts are not those of their tasks, or whose on_end came
                 never, twice or early
restarted        extra runs of tasks that a kill interrupted
recovery         time from a kill until all of that process's tasks are running again or done

\b
Exit code: 0 if no task was lost, out of order, wrongly refunded or wrongly completed twice,
no bundle was wrong, and recovery p99 is below --recovery-max; otherwise 1.
"""
_REFRESH_INTERVAL_S = 0.2
_DURATION_TYPE = DurationType(may_be_zero=False)
_COUNT = click.IntRange(min=1)


@click.command(cls=StandaloneCommand, epilog=_EPILOG)
@click.option("--tasks", type=_COUNT, default=50_000, show_default=True, metavar="N", help="Number of tasks.")
@click.option("--workers", type=_COUNT, default=8, show_default=True, metavar="N", help="Number of workers.")
@click.option(
    "-c", "--concurrency", type=_COUNT, default=2, show_default=True, metavar="N", help="Concurrent tasks per worker."
)
@click.option(
    "-P",
    "--pool",
    type=click.Choice(sorted(TASKS_OF_POOL)),
    default="prefork",
    show_default=True,
    help="Worker pool; mixed runs async and sync tasks in one worker.",
)
@click.option(
    "--workload",
    type=click.Choice(get_args(Workload)),
    default="plain",
    show_default=True,
    help="Kind of tasks: independent ones, ones with ordered_by, durable ones, or calls of bundles.",
)
@click.option(
    "--kill-each",
    "kill_each_s",
    type=_DURATION_TYPE,
    default="1s",
    show_default=True,
    metavar="TIME",
    help="Average time between kills.",
)
@click.option(
    "--task-time",
    "task_s",
    type=_DURATION_TYPE,
    default="10ms",
    show_default=True,
    metavar="TIME",
    help="Average duration of a task.",
)
@click.option(
    "--backlog",
    type=_COUNT,
    metavar="N",
    help="Maximum number of waiting tasks. [default: all; 20 per slot if durable or in bundles]",
)
@click.option(
    "--recovery-max",
    "recovery_max_s",
    type=_DURATION_TYPE,
    default="10s",
    show_default=True,
    metavar="TIME",
    help="Maximum allowed p99 recovery time.",
)
@click.option(
    "--stall-timeout",
    "stall_timeout_s",
    type=_DURATION_TYPE,
    default="60s",
    show_default=True,
    metavar="TIME",
    help="Count unfinished tasks as lost if none completes for this long.",
)
@click.option("--seed", type=int, metavar="N", help="Random seed for the order of kills. [default: random]")
@click.option("--keep", is_flag=True, help="Keep the logs and database. They are always kept after a failure.")
@click.option("--worker-command", metavar="COMMAND", hidden=True, help="Command to run instead of celeriac.")
@click.option("--json", "wants_json", is_flag=True, help="Print the report as a JSON object.")
@click.pass_context
def chaos(
    ctx: click.Context,
    /,
    tasks: int,
    workers: int,
    concurrency: int,
    pool: str,
    workload: Workload,
    kill_each_s: float,
    task_s: float,
    backlog: int | None,
    recovery_max_s: float,
    stall_timeout_s: float,
    seed: int | None,
    keep: bool,
    worker_command: str | None,
    wants_json: bool,
) -> DeferredRun:
    """Check that no task is lost while worker processes are killed at random."""
    invocation: Invocation = ctx.obj
    plan = ChaosPlan(
        url=_selected_broker_url(ctx, invocation),
        seed=secrets.randbelow(1_000_000) if seed is None else seed,
        command=tuple(shlex.split(worker_command)) if worker_command else COMMAND,
        tasks=tasks,
        workers=workers,
        concurrency=concurrency,
        pool=pool,
        workload=workload,
        kill_each_s=kill_each_s,
        task_s=task_s,
        backlog=backlog,
        recovery_max_s=recovery_max_s,
        stall_timeout_s=stall_timeout_s,
        keep=keep,
    )
    return DeferredRun(lambda: _run(invocation, plan, wants_json))


def _selected_broker_url(ctx: click.Context, invocation: Invocation) -> str:
    """Return the broker URL selected by -A or -b on the command line, or an empty string.

    Environment variables alone never select a broker, so that the test does not run against a real one by accident.
    """
    command_line = click.core.ParameterSource.COMMANDLINE
    root = ctx.find_root()
    url = ""
    if root.get_parameter_source("broker") is command_line or root.get_parameter_source("app") is command_line:
        url = broker_url(load_app(invocation).conf)
        if url.partition(":")[0] not in SUPPORTED_SCHEMES:
            raise CommandError(
                f"chaos cannot detect duplicate completions on {parse_url(url).scheme}.",
                f"Pass a URL of {SUPPORTED_NAMES} with -b, or leave out -A to use a temporary SQLite file.",
                EXIT_USAGE,
            )
    for name in [name for name in os.environ if name.startswith("CELERY_")]:
        # The variable would override the test's own settings, in its workers too.
        del os.environ[name]
    return url


def _run(invocation: Invocation, plan: ChaosPlan, wants_json: bool) -> int:
    # Treat SIGTERM like Ctrl-C, so that processes and files are cleaned up before exiting.
    before = signal.signal(signal.SIGTERM, _interrupt)
    started_at = time.monotonic()
    try:
        with _progress(invocation, plan, wants_json) as watch:
            outcome = run(plan, watch)
    except ChaosError as exc:
        raise CommandError(str(exc), "Fix the problem and try again.") from exc
    except KeyboardInterrupt:
        after = f"Interrupted after {time.monotonic() - started_at:.1f} s"
        notice(invocation, f"{after}: the test is incomplete. Its processes and files were removed.")
        raise
    finally:
        signal.signal(signal.SIGTERM, before)
    if wants_json:
        click.echo(as_json(outcome, plan))
    else:
        _show(invocation, plan, outcome)
    return 0 if outcome.report.passed else EXIT_FAILED


def _interrupt(_signum: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


@contextmanager
def _progress(invocation: Invocation, plan: ChaosPlan, wants_json: bool) -> Iterator[Callable[[ChaosProgress], object]]:
    """Show a progress bar on standard error if it is a terminal."""
    if not invocation.quiet and not wants_json:
        click.echo(
            f"{counted(plan.tasks, 'task')} on {counted(plan.workers, 'worker')} ({plan.pool}, -c {plan.concurrency}), "
            f"one kill every {plan.kill_each_s:g} s, seed {plan.seed}",
            err=True,
        )
    if invocation.quiet or not sys.stderr.isatty():
        yield lambda _progress: None
        return
    from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
    from rich.progress import Progress as Bar

    columns = (BarColumn(), MofNCompleteColumn(), TextColumn("done, {task.fields[kills]} kills"), TimeElapsedColumn())
    shown_at = 0.0
    with Bar(*columns, console=_console(invocation, error=True), transient=True) as bar:
        row = bar.add_task("", total=plan.tasks, kills=0)

        def watch(progress: ChaosProgress) -> None:
            nonlocal shown_at
            if time.monotonic() - shown_at >= _REFRESH_INTERVAL_S:
                shown_at = time.monotonic()
                bar.update(row, completed=min(progress.done, plan.tasks), kills=progress.kills)

        yield watch


def _console(invocation: Invocation, *, error: bool = False) -> Console:
    from rich.console import Console

    return Console(stderr=error, highlight=False, color_system=None if invocation.color is False else "auto")


def _show(invocation: Invocation, plan: ChaosPlan, outcome: ChaosOutcome) -> None:
    """Print the report as a table."""
    from rich.table import Table
    from rich.text import Text

    report = outcome.report
    table = Table(box=None, pad_edge=False, show_header=False)
    table.add_column(justify="left", style="bold")
    table.add_column(justify="right")
    table.add_column(style="dim")
    kills = ", ".join(f"{count} {kind}" for kind, count in sorted(report.kills.items())) or "none"
    durable_rows = (
        ("sent twice", f"{report.sent_twice:,}", ""),
        ("revoked", f"{report.revoked:,}", f"{report.refunded:,} refunded"),
        ("wrong refunds", f"{report.wrong_refunds:,}", ""),
    )
    rows = (
        ("tasks sent", f"{report.sent:,}", f"{report.sent / max(report.duration_s, 0.001):,.0f} per second"),
        ("lost", f"{report.lost:,}", ""),
        ("completed twice", f"{report.doubled:,}", "allowed: killed before the acknowledgement" * report.may_repeat),
        *([("out of order", f"{report.out_of_order:,}", "")] if plan.workload in ("ordered", "durable") else ()),
        *(durable_rows if plan.workload == "durable" else ()),
        *([("wrong bundles", f"{report.wrong_bundles:,}", f"of {report.bundles:,}")] if report.bundles else ()),
        ("restarted", f"{report.runs_more:,}", f"extra runs of {report.repeated:,} tasks"),
        ("given up", f"{report.given_up:,}", "killed three times: dead letters"),
        ("kills", f"{sum(report.kills.values()):,}", f"{kills}; {report.kills_felt} of a process with work"),
        ("recovery p50", _seconds(report.recovery_p50_s), ""),
        ("recovery p99", _seconds(report.recovery_p99_s), f"worst {_seconds(report.recovery_worst_s)}"),
        ("duration", _seconds(report.duration_s), f"seed {plan.seed}"),
    )
    for title, value, beside in rows:
        is_bad = value != "0" and (
            title in {"lost", "out of order", "wrong refunds", "wrong bundles"}
            or (title == "completed twice" and not report.may_repeat)
        )
        table.add_row(title, Text(value, style="bold red" if is_bad else ""), Text(beside))
    console = _console(invocation)
    console.print(table)
    for problem in report.problems:
        console.print(Text(problem, style="red"))
    if outcome.folder:
        notice(invocation, f"Logs and database are kept in {outcome.folder}")
    console.print(Text("PASSED", style="bold green") if report.passed else Text("FAILED", style="bold red"))


def _seconds(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f} s"
