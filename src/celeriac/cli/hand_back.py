"""The preview, the confirmation and the report of ``queues hand-back``.

That command is for going back from Celeriac to Celery on Redis. Celeriac keeps delayed, claimed and limited tasks where
Celery's workers do not look. To *hand back* such a task is to return it to Celery's list for its queue.

A task that Celery would not run as it was meant stays where it is, unless ``--force`` is given. The reason is its
`Obstacle`. *Obsolete* messages, such as cancelled calls, are deleted instead of being handed back.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence

import click
import msgspec

from celeriac._core.monitoring.worker_registry import LOST_S
from celeriac._core.rules.wording import counted
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.bulk import PROGRESS_S, BulkOptions
from celeriac.cli.confirm import confirm
from celeriac.cli.failure import EXIT_FAILED, EXIT_NOT_YET, EXIT_UNAVAILABLE, CommandError
from celeriac.cli.output import as_data
from celeriac.operations import Operations
from celeriac.operations.deployment.hand_back import HandBack, HandBackPreview, KeptTask, Obstacle, WorkersRunning

_IDS_SHOWN_MAX = 3
_ON_RABBITMQ = (
    "On RabbitMQ, delayed and claimed tasks return to their queues without it. "
    "Start Celery's workers first, so that they learn the cancelled ids, and then stop Celeriac's."
)
_ELSEWHERE = (
    "Keep a Celeriac worker until `celeriac queues` shows no tasks, "
    "or move them to Redis with `celeriac migrate` and run this command there."
)
_EXPLANATIONS: Mapping[Obstacle, str] = {
    "unknown": "this app has no such task, so Celery would discard the call",
    "durable": "Celery has no journal, so finished steps would run again",
    "atomic": "Celery would not commit it exactly once",
    "coroutine": "Celery would not await it",
    "encrypted": "Celery cannot decrypt it",
    "offloaded": "its arguments are in the blob store, which Celery cannot read",
    "ordered": "Celery would not keep the order",
    "paused": "Celery would ignore the pause",
    "shared": "it waits to share a run with equal calls, and Celery would run each",
    "parked": "a worker could not run it; see `failures --parked`",
}


def run_hand_back(operations: Operations, names: Sequence[str], bulk: BulkOptions, *, force: bool) -> int:
    """Carry out the command with the values of its options, and return the exit code. Raises CommandError."""
    try:
        action = operations.queues.handing_back(names, force=force)
    except NotImplementedError as exc:
        hint = _ON_RABBITMQ if operations.servers.broker_facts().name == "amqp" else _ELSEWHERE
        raise CommandError(f"Nothing was changed: {exc}.", hint, EXIT_UNAVAILABLE) from exc

    try:
        kept = _preview_and_run(action, bulk)
    except WorkersRunning as exc:
        hint = (
            f"Stop all Celeriac workers, and run this again. One that was killed counts for {LOST_S:.0f} more seconds."
        )
        raise CommandError(f"Cannot hand back: {exc}.", hint, EXIT_NOT_YET) from exc

    if kept:
        hint = "Let a Celeriac worker finish them, or hand them back with --force. --json lists all ids."
        raise CommandError(f"Not handed back: {counted(len(kept), 'task')}.", hint, EXIT_FAILED, _describe(kept))
    return 0


def _preview_and_run(action: HandBack, bulk: BulkOptions) -> Sequence[KeptTask]:
    """Show the preview, hand the tasks back unless this is a dry run, and return the tasks that are kept."""
    is_dry_run = bulk.dry_run
    if not is_dry_run:
        action.require_no_workers()

    preview = action.preview()
    _show(preview)
    count = preview.counts.total()
    kept = preview.kept

    if not is_dry_run:
        if (count or preview.obsolete) and not bulk.yes:
            confirm(f"Hand {counted(count, 'task')} back to Celery?", "--yes")
        count = _run(action, count)
        action.require_no_workers()  # one may have started meanwhile
        kept = action.preview().kept

    if bulk.wants_json:
        counts = {"dry_run": is_dry_run, "count": count, "obsolete": preview.obsolete}
        click.echo(as_data.dump({**counts, "kept": msgspec.to_builtins(kept)}))
    else:
        click.echo(f"{'Would hand' if is_dry_run else 'Handed'} back {counted(count, 'task')}.")
    return kept


def _show(preview: HandBackPreview) -> None:
    for queue, count in preview.counts.items():
        click.echo(escape_controls(f"To hand back in {queue}: {counted(count, 'task')}"), err=True)
    if preview.obsolete:
        click.echo(f"To delete, as cancelled or superseded: {counted(preview.obsolete, 'task')}", err=True)
    if preview.kept:
        click.echo(f"To leave, as unsuitable for Celery: {counted(len(preview.kept), 'task')}", err=True)
    if preview.long_delays:
        text = "due after more than visibility_timeout. Raise that for Celery's workers, or they may repeat the tasks."
        click.echo(f"{click.style('Warning:', fg='yellow')} {counted(preview.long_delays, 'task')}: {text}", err=True)


def _run(action: HandBack, total: int) -> int:
    shown_at = time.monotonic()

    def show_progress(count: int) -> None:
        nonlocal shown_at
        if time.monotonic() - shown_at >= PROGRESS_S:
            shown_at = time.monotonic()
            click.echo(f"Handed back {count:,} of {total:,}...", err=True)

    return action.run(show_progress)


def _describe(kept: Sequence[KeptTask]) -> str:
    """Return a paragraph for each queue, task and reason."""
    groups: defaultdict[tuple[str, str, Obstacle], list[KeptTask]] = defaultdict(list)
    for call in kept:
        groups[call.queue, call.task, call.reason].append(call)
    lines = []
    for (queue, task, reason), calls in sorted(groups.items()):
        ids = ", ".join(call.id for call in calls[:_IDS_SHOWN_MAX])
        lines.append(f"{counted(len(calls), 'call')} of {task} in {queue}, {reason}: {_EXPLANATIONS[reason]}.")
        lines.append(f"  {ids}, ..." if len(calls) > _IDS_SHOWN_MAX else f"  {ids}")
        # A kept task is visible if it waits in Celery's list anyway, from which a Celery worker would take it.
        if visible := sum(call.is_visible for call in calls):
            lines.append(f"  Celery's workers can see {visible:,} already; use `queues move` before they start.")
    return "\n".join(lines)
