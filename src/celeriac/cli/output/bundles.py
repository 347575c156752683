"""How `celeriac bundles` and `celeriac why` print bundles, and the commands that they suggest for one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click
from msgspec import to_builtins

from celeriac._core.model.advice.shell import quote
from celeriac._core.rules.durations import format_duration
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.invocation import Invocation, suggest_command
from celeriac.cli.output import as_data
from celeriac.operations import BundleReason, BundleStatus, Operations

_BAR_CHARS = 10
_COUNTS = ("waiting", "succeeded", "failed", "cancelled")
_ACTIONS = {
    "open": ("If no more calls will be added, close it with", "close"),
    "paused": ("Resume it with", "resume"),
    "end_missing": ("Close it again with", "close"),
    "calls_missing": ("Cancel it with", "cancel"),
    "counts_lost": ("Cancel it with", "cancel"),
}
"""By kind of reason: an introduction, and the action that helps."""


def bundle_command(name: str, action: str, *options: str) -> str:
    """Return the command line that acts on a bundle."""
    if name.startswith("-"):
        return suggest_command(" ".join(["bundles", *options, "--", quote(name), action]))
    return suggest_command(" ".join(["bundles", quote(name), action, *options]))


def suggest_resuming(name: str | None) -> None:
    """Print the command that resumes the bundle of a call or, without its name, the one that finds it."""
    if name:
        click.echo(f"Resume the bundle with: {bundle_command(name, 'resume')}", err=True)
    else:
        click.echo(f"List the bundles with: {suggest_command('bundles')}", err=True)


def bundle_to_dict(status: BundleStatus) -> dict[str, Any]:
    """Return a bundle as a dict."""
    return {
        "name": status.name,
        "id": status.id,
        "state": status.state,
        "is_closed": status.is_closed,
        **{name: getattr(status, name) for name in _COUNTS},
        "has_lost_counts": status.has_lost_counts,
        "created": as_data.format_time(status.created_at),
        "ended": as_data.format_time(status.ended_at),
    }


def show_bundle(operations: Operations, name: str, *, wants_json: bool) -> None:
    """Print the state and the counts of a bundle, and why it has not ended."""
    reasons = operations.bundles.why(name)
    status = operations.bundles.get(name)
    if wants_json:
        click.echo(as_data.dump({**bundle_to_dict(status), "reasons": to_builtins(reasons)}))
        return

    counts = ", ".join(f"{getattr(status, each):,} {each}" for each in _COUNTS)
    if status.has_lost_counts:
        counts = "its counts are lost"
    click.echo(escape_controls(f"Bundle {name!r} ({_state_word(status)}): {counts}."))
    for reason in reasons:
        click.echo(escape_controls(reason.text))
        if remedy := _remedy(name, reason):
            click.echo(remedy, err=True)


def _remedy(name: str, reason: BundleReason) -> str:
    if reason.kind in _ACTIONS:
        introduction, action = _ACTIONS[reason.kind]
        return f"{introduction}: {bundle_command(name, action)}"
    if reason.kind == "cancelling":
        return f"End it at once with: {bundle_command(name, 'cancel', '--no-wait')}"
    if reason.kind == "no_worker" and reason.queue:
        return f"Start one with: {suggest_command(f'worker -Q {quote(reason.queue)}')}"
    if reason.kind == "end_failed" and reason.task_id:
        return f"Retry it with: {suggest_command(f'retry {quote(reason.task_id)}')}"
    if reason.kind in ("calls", "ended") and reason.task_id:
        return f"Ask about that task with: {suggest_command(f'why {quote(reason.task_id)}')}"
    return ""


def show_bundles(invocation: Invocation, bundles: Sequence[BundleStatus]) -> None:
    """Print one row for each bundle."""
    from rich.text import Text

    from celeriac.cli.output.tables import count, make_display, table

    display = make_display(invocation)
    rows = table(("bundle", False), ("state", False), ("done", True), *((each, True) for each in (*_COUNTS, "age")))
    for status in bundles:
        rows.add_row(
            Text(escape_controls(status.name)),
            Text(_state_word(status), style="yellow" if status.state == "paused" else ""),
            Text(_progress(status)),
            *(count(getattr(status, each), "red" if each == "failed" else "") for each in _COUNTS),
            format_duration(max(0.0, display.now - status.created_at)),
        )
    display.console.print(rows)


def _state_word(status: BundleStatus) -> str:
    return "cancelling" if status.state == "cancelled" and status.ended_at is None else status.state


def _progress(status: BundleStatus) -> str:
    """Return a text such as ``####......  45%``. It is rounded down, so that 100% means that no call waits."""
    if status.has_lost_counts:
        return "counts lost"
    if not status.total:
        return "-"

    done = status.total - status.waiting
    bar = "#" * (_BAR_CHARS * done // status.total)
    return f"{bar:.<{_BAR_CHARS}} {100 * done // status.total:3}%"
