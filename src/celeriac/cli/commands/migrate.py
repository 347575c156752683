"""Move tasks, results and state to another store.

The command has two modes. `_move` copies everything in a store, and marks the source, so that workers, schedulers and
senders refuse that store. ``--unmark`` removes the mark. `_move_messages` copies or moves only the waiting messages, as
Celery's command does, and writes no mark.

A `Survey` compares the two stores. It counts the records that are `missing` in the destination, those that have other
contents there (`conflicts`), and those that the destination cannot hold (`unsupported`). Each count is a `Tally`, and
is listed under the noun for its kind of record.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing

import click
from msgspec import Struct
from msgspec.structs import asdict

from celeriac._core.control.move_marks import refuse_marked
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.rules.wording import counted, listed
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.app.base import Celeriac
from celeriac.app.migrate import Body, MigrationState, QueuedMessage, migrate_tasks
from celeriac.cli.command import CliCommand, OverridableOption
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.filters import names_option
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.typed_options import pass_group
from celeriac.operations.migrate.copying import Tally
from celeriac.operations.migrate.handover import hand_over_state
from celeriac.operations.migrate.run import MoveRefused, StoreMove, Survey, unmark
from celeriac.operations.migrate.stores import can_move, has_kombu_tables, name_of

_EPILOG = """
\b
Examples:
  celeriac -A proj migrate sqlite:///celeriac.db redis://new   move everything
  celeriac -A proj migrate -a amqp://old redis://new           move only the messages
  celeriac -A proj migrate -a -Q mail:outbox URL URL           give one queue another name

Stop all workers and schedulers before moving everything. If the command is interrupted, run it again.

-a, -Q, -T, -n and -F imply --messages-only, and so do brokers other than SQLite, Redis, PostgreSQL and MySQL.
Without -a, the messages then also stay in the source, and run twice if workers consume from both.
The exit code is 1 if the source has messages that could not be reached, such as those of a paused queue.
"""
_PROGRESS_S = 1.0


class _MessageOptions(Struct, frozen=True):
    """The options that imply ``--messages-only``, named as the keyword arguments of `migrate_tasks`."""

    ack_messages: bool
    queues: str | None
    tasks: Sequence[str] | None
    limit: int | None
    forever: bool

    @property
    def is_selection(self) -> bool:
        """Whether an option selects messages. An empty value or a limit of 0 counts too."""
        return any(value is not None for value in (self.queues, self.tasks, self.limit))


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("source")
@click.argument("destination", required=False)
@click.option("--dry-run", is_flag=True, help="Show what would be moved.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation on a terminal.")
@click.option("--unmark", "unmarks", is_flag=True, help="Let workers use SOURCE again after it was moved.")
@click.option("--messages-only", is_flag=True, help="Copy only the waiting messages, as Celery does.")
@click.option("-a", "--ack-messages", is_flag=True, help="Remove each message from the source once it is copied.")
@click.option("-Q", "--queues", metavar="A,OLD:NEW", help="Queues to migrate. [default: all configured queues]")
@names_option("-T", "--tasks", help="Migrate only the tasks with these names.")
@click.option("-n", "--limit", type=click.IntRange(min=0), metavar="N", help="Stop after this many messages.")
@click.option(
    "-t",
    "--timeout",
    cls=OverridableOption,
    type=click.FloatRange(min=0),
    default=1.0,
    metavar="SECONDS",
    help="With --messages-only, stop after this long without one. [default: 1]",
)
@click.option("-F", "--forever", is_flag=True, help="Keep migrating new messages until interrupted.")
@pass_group("messages", _MessageOptions)
@click.pass_obj
def migrate(
    invocation: Invocation,
    /,
    source: str,
    destination: str | None,
    dry_run: bool,
    yes: bool,
    unmarks: bool,
    messages_only: bool,
    messages: _MessageOptions,
    timeout: float,
) -> int:
    """Move everything in the store at the URL SOURCE to the one at DESTINATION, or only its waiting messages."""
    app = load_app(invocation)
    wants_messages = messages_only or messages.ack_messages or messages.forever or messages.is_selection
    try:
        if unmarks:
            if destination is not None or wants_messages or dry_run:
                raise click.UsageError("--unmark takes one URL and no other option.")
            return _unmark(app, source)

        if destination is None:
            raise click.UsageError("Missing argument 'DESTINATION'.")
        if not wants_messages and can_move(app.conf, source, destination):
            with ExitStack() as stack:
                move = StoreMove(app, source, destination, stack)
                return _move(move, dry_run=dry_run, yes=yes, is_quiet=invocation.quiet)

        if dry_run:
            raise click.UsageError("--dry-run does not apply when only messages are moved; see `celeriac queues`.")
        return _move_messages(app, source, destination, messages, timeout_s=timeout, is_quiet=invocation.quiet)
    except MoveRefused as exc:
        raise CommandError(f"Cannot migrate: {exc}.") from exc
    except ValueError as exc:
        raise CommandError(f"Cannot migrate: {exc}.", "See `celeriac migrate --help`.", EXIT_USAGE) from exc


def _unmark(app: Celeriac, url: str) -> int:
    mark = unmark(app, url)
    if mark is None:
        click.echo("The store was not marked.")
    else:
        click.echo(f"Unmarked. Use only one of {mark.source} and {mark.destination}, or tasks will run twice.")
    return 0


def _move(move: StoreMove, *, dry_run: bool, yes: bool, is_quiet: bool) -> int:
    if not dry_run:
        move.require_unused()
        move.recover_claims()  # returns the messages that dead workers hold to their queues

    survey = move.survey()
    click.echo(f"From {move.source.name} to {move.destination.name}:")
    rows = [f"{tally.count:>12,}  {noun}" for noun, tally in survey.missing.items()]
    click.echo("\n".join(rows) or "  nothing to copy")

    # Remind the user of the app's other stores, which this move leaves alone. `refuse_marked` raises for a store that
    # has a mark from another move, and the text of that error is shown instead.
    for role, store in move.stores_elsewhere().items():
        try:
            with closing(store):
                refuse_marked(store)
        except ImproperlyConfigured as exc:
            click.echo(f"The app's {role}: {exc}.")
        else:
            click.echo(f"The app's {role} is {name_of(store)}. Go on using it, or move it separately.")

    # `is_complete` means that an earlier run has finished the move, so workers may already use the destination. Records
    # that differ there are then no reason to refuse, and this run only copies what has been sent to the source since.
    if survey.conflicts and not move.is_complete:
        hint = "Choose an empty destination, or delete these there."
        raise CommandError("The destination has other records of these names.", hint, details=_listed(survey.conflicts))
    if dry_run:
        _report_left(survey if move.is_complete else Survey(unsupported=survey.unsupported))
        return 0

    if sys.stdin.isatty() and not yes:
        click.confirm("Workers will refuse the source from now on. Move?", abort=True)

    copied = Counter[str]()
    shown_at = time.monotonic()

    def show(noun: str, count: int) -> None:
        nonlocal shown_at
        copied[noun] += count
        total = survey.missing[noun].count
        if not is_quiet and (copied[noun] == total or time.monotonic() - shown_at >= _PROGRESS_S):
            shown_at = time.monotonic()
            click.echo(f"Copied {noun}: {copied[noun]:,} of {total:,}", err=True)

    left = move.run(show)
    if move.is_complete:
        click.echo(f"Moved {counted(copied.total(), 'record')}. Workers and senders can now use the destination.")
    _report_left(left)
    return 0


def _report_left(left: Survey) -> None:
    """Raise CommandError if something is only in the source."""
    reasons = {
        "Sent or changed since the move began": left.missing,
        "Changed in both stores, so the destination's version applies": left.conflicts,
        "Cannot be stored in the destination": left.unsupported,
    }
    if details := "\n".join(f"{reason}:\n{_listed(tallies)}" for reason, tallies in reasons.items() if tallies):
        hint = "Stop whatever still sends to the source, and run the move again." if left.missing else ""
        raise CommandError("Some records stay in the source.", hint, details=details)


def _listed(tallies: Mapping[str, Tally]) -> str:
    return "\n".join(f"  {noun}: {listed(tally.examples, total=tally.count)}" for noun, tally in tallies.items())


def _move_messages(
    app: Celeriac, source: str, destination: str, messages: _MessageOptions, *, timeout_s: float, is_quiet: bool
) -> int:
    # When all messages leave the source, its state, such as pauses and schedules, has to follow them. The tables of
    # Celery's SQLAlchemy transport (kombu's tables) are not a Celeriac broker, and have no such state.
    if messages.ack_messages and not messages.is_selection and not has_kombu_tables(app.conf, source):
        _hand_over(app, source, destination)

    callback = None if is_quiet else _show
    state = migrate_tasks(source, destination, app=app, callback=callback, timeout=timeout_s, **asdict(messages))

    if source != destination:
        click.echo("Only messages were migrated. Any results, state and dead letters stay where they are.", err=True)
    is_move = messages.ack_messages
    click.echo(f"{'Moved' if is_move else 'Copied'} {counted(state.count, 'message')}.")
    if is_move and state.delayed:
        text = f"Delayed messages left in the source: {state.delayed:,}. Add -F to move each one when it is due."
        click.echo(text, err=True)

    has_reached_limit = messages.limit and state.count >= messages.limit
    if not has_reached_limit:
        _report_missed(state)
    return 0


def _report_missed(state: MigrationState) -> None:
    """Raise CommandError if the source has messages that the migration has not reached."""
    if not state.has_counted_all:
        click.echo(
            "The source cannot count all messages, such as those that workers hold, so some may remain.", err=True
        )

    if not state.missed and not state.shared_delayed:
        return

    lines = ["Not migrated:"]
    for queue, count in sorted(state.missed.items()):
        note = " (the queue is paused)" if queue in state.paused_queues else ""
        lines.append(f"  {queue}: {counted(count, 'message')}{note}")
    if state.shared_delayed:
        lines.append(f"  the delay queues, which all queues share: {counted(state.shared_delayed, 'message')}")
    hint = "Stop its senders and workers, and resume its paused queues. Then -a moves all messages that are due."
    raise CommandError("Some messages are only in the source.", hint, details="\n".join(lines))


def _hand_over(app: Celeriac, source: str, destination: str) -> None:
    """Let the destination use the source's state, or print a note if the destination has state of its own.

    The state store keeps a broker's state under that broker's identity, so the destination is given the source's
    identity. `hand_over_state` returns that identity only if the destination has kept its own instead.
    """
    if identity := hand_over_state(app.conf, source, destination, is_whole=False):
        text = "The destination keeps its own state, such as periodic tasks and pauses. For that of the source, set state_namespace"
        click.echo(f"{text} to {identity!r}.", err=True)


def _show(state: MigrationState, body: Body, _message: QueuedMessage) -> None:
    click.echo(escape_controls(f"Migrating task {state.count}/{state.strtotal}: {body['task']}[{body['id']}]"))
