"""List bundles, and explain, pause, resume, cancel or close one."""

from __future__ import annotations

import click

from celeriac._core.rules.wording import counted
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.admin import check_shared, report_missing_database
from celeriac.cli.command import CliCommand, check_command, json_option, limit_option
from celeriac.cli.confirm import confirm
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.invocation import Invocation, load_tasks, notice, using_app
from celeriac.cli.output import as_data
from celeriac.cli.output.bundles import bundle_command, bundle_to_dict, show_bundle, show_bundles
from celeriac.operations import BundleStatus, Operations
from celeriac.operations.bundles.reading import PAGE_MAX

_EPILOG = """
\b
Examples:
  celeriac -A proj bundles                       those that have not ended come first
  celeriac -A proj bundles campaign-7            its counts, and why it has not ended
  celeriac -A proj bundles campaign-7 pause
  celeriac -A proj bundles campaign-7 cancel --yes
  celeriac -A proj bundles -- -7 resume          a name that begins with a dash

The first word is always the name, even if it is also that of an action.
"""

_DONE = {
    "pause": "Paused the bundle {name!r}. Its running calls go on.",
    "resume": "Resumed the bundle {name!r}.",
    "cancel": "Cancelled the bundle {name!r}.",
    "close": "Closed the bundle {name!r}. It ends when none of its calls is left.",
}


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("name", required=False, metavar="[NAME]")
@click.argument("action", required=False, metavar="[pause|resume|cancel|close]")
@limit_option(20, "Maximum number of bundles to list; 0 for all.")
@click.option("--no-wait", is_flag=True, help="With cancel, end the bundle at once, and not after its running calls.")
@click.option("-y", "--yes", is_flag=True, help="With cancel, do not ask for confirmation.")
@json_option
@click.pass_obj
def bundles(
    invocation: Invocation,
    /,
    name: str | None,
    action: str | None,
    limit: int,
    no_wait: bool,
    yes: bool,
    wants_json: bool,
) -> None:
    """List bundles, and explain, pause, resume, cancel or close the one named NAME."""
    _check_words(name, action, no_wait=no_wait)

    with using_app(invocation) as app:
        check_shared(app)
        operations = app._celeriac.operations
        if name is None:
            if not report_missing_database(app, [] if wants_json else None):
                _list(invocation, operations, limit, wants_json=wants_json)
            return

        load_tasks(app)  # for their limits, and for the undos of durable tasks
        if action is None:
            show_bundle(operations, name, wants_json=wants_json)
            return

        if action == "cancel" and not yes:
            _confirm_cancelling(operations.bundles.get(name))
        has_changed = _act(operations, name, action, wait=not no_wait)
        _report(invocation, operations.bundles.get(name), action, has_changed=has_changed, wants_json=wants_json)


def _check_words(name: str | None, action: str | None, *, no_wait: bool) -> None:
    if action is not None and action not in _DONE:
        if name in _DONE:
            hint = f"The name comes first: {bundle_command(action, name)}"
            raise CommandError(f"Unknown action {action!r}.", hint, EXIT_USAGE)

        check_command(action, _DONE)
        raise click.UsageError(f"Unknown action {action!r}. Options come before --.")

    if no_wait and action != "cancel":
        raise click.UsageError("--no-wait applies only to cancel.")


def _list(invocation: Invocation, operations: Operations, limit: int, *, wants_json: bool) -> None:
    found: dict[str, BundleStatus] = {}  # by id, because one that ends meanwhile moves to a later page
    cursor = None
    while True:
        size = min(limit - len(found), PAGE_MAX) if limit else PAGE_MAX
        page = operations.bundles.list(limit=size, cursor=cursor)
        found.update((status.id, status) for status in page.bundles)
        cursor = page.cursor
        if cursor is None or 0 < limit <= len(found):
            break

    if wants_json:
        click.echo(as_data.dump([bundle_to_dict(status) for status in found.values()]))
    elif found:
        show_bundles(invocation, list(found.values()))
    else:
        click.echo("There are no bundles.")

    if cursor is not None:
        notice(invocation, "There are more. To list all, add: --limit 0")


def _confirm_cancelling(status: BundleStatus) -> None:
    if status.ended_at is None:
        calls = "" if status.has_lost_counts else f", which waits for {counted(status.waiting, 'call')}"
        confirm(escape_controls(f"Cancel the bundle {status.name!r}{calls}?"), "--yes")


def _act(operations: Operations, name: str, action: str, *, wait: bool) -> bool:
    if action == "pause":
        return operations.bundles.pause(name)
    if action == "resume":
        return operations.bundles.resume(name)
    if action == "close":
        return operations.bundles.close(name)
    return operations.bundles.cancel(name, wait=wait)


def _report(invocation: Invocation, status: BundleStatus, action: str, *, has_changed: bool, wants_json: bool) -> None:
    if wants_json:
        click.echo(as_data.dump({**bundle_to_dict(status), "has_changed": has_changed}))
    elif has_changed:
        click.echo(escape_controls(_DONE[action].format(name=status.name)))
    elif status.ended_at is not None:
        notice(invocation, "No change: the bundle has ended.")
    elif action == "close":
        notice(invocation, "The bundle was already closed. A worker will check again whether it can end.")
    else:
        notice(invocation, f"No change: the bundle is {status.state}.")
