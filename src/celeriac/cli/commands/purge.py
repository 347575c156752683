"""Delete waiting messages from the queues."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing

import click
from msgspec import Struct

from celeriac._core.model.errors import CeleriacError
from celeriac._core.rules.wording import counted, listed
from celeriac.app.base import Celeriac
from celeriac.beat.store import ScheduleStore
from celeriac.cli.admin import open_operations
from celeriac.cli.bulk import show_plan
from celeriac.cli.command import CliCommand, without_none
from celeriac.cli.confirm import confirm
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.filters import names_option
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.output.text import one_line
from celeriac.cli.typed_options import pass_group
from celeriac.operations import BulkAction, BulkReport
from celeriac.operations.deployment.clearing import StoreClearing
from celeriac.operations.waiting.ending import may_have_waiting_tasks

_LISTED_MAX = 20
_NO_UNDOS = (
    "A durable task that is suspended in these queues runs no undo, even if it has been cancelled. "
    "`celeriac workflows` shows what is owed. To run it, cancel the task and wait until a worker has ended it."
)
_EPILOG = """
\b
Examples:
  celeriac -A proj purge            ask for confirmation
  celeriac -A proj purge -f         skip the confirmation
  celeriac -A proj purge -Q mail
  celeriac -A proj purge --everything   empty a copy of a store

Without --everything, claimed tasks, dead letters and schedules are not deleted (see `celeriac failures delete`). A
durable task that waits ends without its undos. RabbitMQ's delay queues cannot be purged; if they hold tasks, the
exit code is 1.
"""


class _PurgeOptions(Struct, frozen=True):
    """The options of ``purge``."""

    force: bool = False
    queues: Sequence[str] | None = None
    exclude_queues: Sequence[str] | None = None
    everything: bool = False
    dry_run: bool = False
    confirm: Sequence[str] = ()


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.option("-f", "--force", is_flag=True, help="Do not ask for confirmation.")
@names_option("-Q", "--queues", help="Queues to purge. [default: all configured queues]")
@names_option("-X", "--exclude-queues", help="Queues to skip.")
@click.option("--everything", is_flag=True, help="Empty the app's stores, for all apps that share them.")
@click.option("--dry-run", is_flag=True, help="With --everything: only show what would be deleted.")
@click.option(
    "--confirm", multiple=True, metavar="STORE", help="With --everything: a store's name, instead of typing it."
)
@pass_group("options", _PurgeOptions)
@click.pass_obj
def purge(invocation: Invocation, /, options: _PurgeOptions) -> int:
    """Delete all ready, blocked and delayed messages from the queues. This cannot be undone."""
    app = load_app(invocation)
    if options.everything:
        if options.force or options.queues is not None or options.exclude_queues is not None:
            raise click.UsageError("--everything takes no -f, -Q or -X. Confirm it with --confirm STORE.")
        return _purge_everything(app, options.confirm, is_dry_run=options.dry_run)
    if options.dry_run or options.confirm:
        raise click.UsageError("--dry-run and --confirm need --everything. To count messages, use `celeriac queues`.")

    chosen = without_none({"queues": options.queues or None, "exclude_queues": options.exclude_queues or None})
    names = app._celeriac.worker_config(**chosen).queues  # those that a worker with these options would consume from
    queues = open_operations(app).queues
    waiting = {depth.queue: depth.waiting for depth in queues.list()}

    if may_have_waiting_tasks(app):
        click.echo(_NO_UNDOS, err=True)

    actions = {name: queues.purging(name) for name in names}
    plans = {} if options.force else _confirmed_plans(actions)

    # On RabbitMQ, delayed tasks wait in delay queues that all queues share, and that a purge leaves alone. These tasks
    # are counted both before and after the purge, because one count can miss a task that is just entering or leaving
    # the delay queues, or is between two of them. On other brokers the count is 0.
    unreached = queues.count_shared_delayed()
    count = sum(action.run(plans.get(name)).count for name, action in actions.items())
    unreached = max(unreached, queues.count_shared_delayed())

    click.echo(f"Deleted {counted(count, 'message')} from {', '.join(names)}.")
    _report_skipped({name: number for name, number in waiting.items() if number and name not in names}, options)
    if remains := _contents(app, names):
        click.echo(f"These remain: {remains}.", err=True)
        if app._celeriac.operations.servers.broker_facts().is_movable:
            click.echo("To empty a copy of a store, use --everything.", err=True)

    if unreached:
        raise CommandError(
            f"The delay queues, which all queues share, hold {counted(unreached, 'task')} that a purge cannot reach. "
            "Those that wait for a limit, a countdown or a retry will still run.",
            "Keep the workers stopped and purge again when the tasks are due, or cancel them.",
        )
    return 0


def _confirmed_plans(actions: Mapping[str, BulkAction]) -> dict[str, BulkReport]:
    """Show the plan for each queue, and ask."""
    plans = {name: action.preview() for name, action in actions.items()}
    for plan in plans.values():
        show_plan(plan)

    total = sum(plan.count for plan in plans.values())
    confirm(f"Permanently delete {counted(total, 'message')} from {', '.join(plans)}?", "-f")
    return plans


def _contents(app: Celeriac, names: Sequence[str] = ()) -> str:
    """Describe what can still run in these queues, or in all. Empty if there is nothing."""
    queues = app._celeriac.operations.queues.list(names, exact=True)
    counts = {
        "waiting task": sum(each.waiting for each in queues),
        "claimed task": sum(each.running for each in queues),
        "parked task": sum(each.parked for each in queues),
        "dead letter": sum(each.dead for each in queues),
        "failure": sum(each.failed for each in queues),
    }
    parts = [counted(count, noun) for noun, count in counts.items() if count]

    try:
        with closing(ScheduleStore(app)) as store:
            if store.local_file is None and (entries := store.entries.read()):
                parts.append(counted(len(entries), "stored schedule"))
    except CeleriacError as error:  # a purge does not need the state store
        parts.append(f"any stored schedules (the state store cannot be read: {error})")

    if not app._celeriac.operations.servers.broker_facts().admin_sees_all:
        parts.append("any claimed or delayed tasks that this broker does not show")
    return ", ".join(parts)


def _purge_everything(app: Celeriac, confirmed: Collection[str], *, is_dry_run: bool) -> int:
    facts = open_operations(app).servers.broker_facts()
    # `is_movable` means that ``celeriac migrate`` can copy the whole store. The same interface also empties a store.
    if not facts.is_movable:
        raise CommandError(
            f"--everything needs SQLite, Redis, PostgreSQL or MySQL as the broker, not {facts.name}.",
            "Delete its queues with its own tools. To empty the state store, pass that store's URL with -b.",
            EXIT_USAGE,
        )

    with ExitStack() as stack:
        clearing = StoreClearing(app, stack)
        inventories = clearing.inventories()
        for name, inventory in inventories.items():
            _show(name, inventory.own, inventory.uncertain)
        click.echo(f"The data to delete includes {_contents(app) or 'no tasks'}.")
        for store in clearing.unsupported:
            click.echo(f"The {store} cannot be emptied, and stays as it is.")
        if is_dry_run:
            return 0

        _confirm_stores(inventories, confirmed)
        if users := ", ".join(sorted(clearing.users())):
            hint = "Check that this is the right store, and stop its workers and schedulers."
            raise CommandError(f"Nothing was deleted: the store is in use by {users}.", hint)
        clearing.clear()
    click.echo(f"Emptied {', '.join(inventories)}.")
    return 0


def _show(store: str, own: Mapping[str, int], uncertain: Sequence[str]) -> None:
    """Print what would be deleted from one store, and what would be left.

    `own` has the number of Celeriac's rows by table, or of its keys by name. `uncertain` names the tables or keys that
    may belong to another program.
    """
    click.echo(f"Rows or keys to delete in {store}, for every app that uses it:")
    for name, count in sorted(own.items()):
        if count:
            click.echo(f"{count:>12,}  {one_line(name)}")
    if uncertain:
        click.echo(f"To leave, because the owner is uncertain: {listed(map(one_line, uncertain), _LISTED_MAX)}")


def _confirm_stores(names: Collection[str], confirmed: Collection[str]) -> None:
    """Require the user to type or pass the name of each store that is to be emptied.

    ``--everything`` is meant for a copy of a deployment. The settings of that copy may by mistake still name a store of
    the original, which a plain yes would delete too.
    """
    if not confirmed and sys.stdin.isatty():
        confirmed = [click.prompt(f"This cannot be undone. To go on, type {name}").strip() for name in names]
    if set(confirmed) != set(names):
        options = " ".join(f"--confirm {shlex.quote(name)}" for name in names)
        hint = f"If these are the right stores, pass {options}"
        raise CommandError("Nothing was deleted: the name of each store is needed.", hint, EXIT_USAGE)


def _report_skipped(others: dict[str, int], options: _PurgeOptions) -> None:
    """Report non-empty queues that were skipped because the app does not configure them."""
    if others and not options.queues and not options.exclude_queues:
        click.echo(
            f"Skipped queues that the app does not configure: {', '.join(map(one_line, others))}. Purge them with -Q.",
            err=True,
        )
