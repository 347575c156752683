"""List the nodes that are online, and warn of what is wrong."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click
import msgspec

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.ids import new_seed
from celeriac._core.monitoring.warning_channels import Announcement, warning_channels
from celeriac._core.rules.wording import counted
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_FAILED, CommandError
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app, suggest_command
from celeriac.cli.output import as_data
from celeriac.cli.remote import (
    NodeReplies,
    RemoteOptions,
    broadcast_command,
    check_reachable,
    is_for_scripts,
    merge_remote_options,
    print_count,
    print_for_scripts,
    print_json,
    remote_options,
    warn_missing_replies,
)
from celeriac.operations import WorkerStatus

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_EPILOG = """
\b
Examples:
  celeriac -A proj status
  celeriac -A proj status --json
  celeriac -A proj status -d w1@box -t 5
  celeriac -A proj status --warnings --json
  celeriac -A proj status --dismiss w1@box

\b
pool      pool type and concurrency
running   tasks that are running now
claimed   further tasks that it holds for its next free slots
done      tasks finished since the node started
release   its worker_release, if any node has one

\b
Exit code: 0, or 69 if no nodes replied. With --warnings: 1 if there are any.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@remote_options
@click.option("--warnings", "wants_warnings", is_flag=True, help="Print only what is wrong now.")
@click.option("--test-warning", is_flag=True, help="Send a test message to each destination of warnings.")
@click.option("--dismiss", metavar="NODE", multiple=True, help="Stop listing this lost worker. May be repeated.")
@click.pass_obj
def status(
    invocation: Invocation,
    /,
    given: RemoteOptions,
    wants_warnings: bool,
    test_warning: bool,
    dismiss: Sequence[str],
) -> int:
    """List the nodes that are online, with their pools and task counts.

    Warnings, and the number of failures that are kept, go to standard error.
    """
    remote = merge_remote_options(given)
    app = load_app(invocation)
    if test_warning:
        return _send_test_warning(app)

    if dismiss or wants_warnings:
        check_reachable(app, remote)
    for name in dismiss:
        app._celeriac.operations.workers.dismiss(name)
        click.echo(f"Dismissed {name}.", err=remote.wants_json)

    if wants_warnings:
        with cwd_in_path():
            warnings = app._celeriac.operations.health.warnings(timeout_s=remote.wait_s)
        text = "\n".join(escape_controls(each.text) for each in warnings) or "No warnings."
        click.echo(as_data.dump(msgspec.to_builtins(warnings)) if remote.wants_json else text)
        return EXIT_FAILED if warnings else 0
    if dismiss:
        return 0

    try:
        code = _show_nodes(invocation, app, remote)
    except CommandError:
        # The warnings are also shown if no node has replied.
        _warn(invocation, app, remote)
        raise
    _warn(invocation, app, remote)
    return code


def _send_test_warning(app: Celeriac) -> int:
    channels = warning_channels(app.conf)
    if not channels:
        click.echo("Warnings have no destination. Set warning_mail_to or warning_webhook_url.", err=True)
        return EXIT_FAILED

    name = app.main or "app"
    text = f"[{name}] This is a test. Warnings will arrive here."
    test = Announcement(id=new_seed(), status="resolved", kind="test", names=(), text=text, app=name)

    code = 0
    for channel in channels:
        try:
            channel.send(test)
        except Exception as exc:  # noqa: BLE001 - the other destination is still tried
            click.echo(f"Not delivered to {channel.setting}: {exc}", err=True)
            code = EXIT_FAILED
        else:
            click.echo(f"Sent to {channel.setting}.")
    return code


def _warn(invocation: Invocation, app: Celeriac, remote: RemoteOptions) -> None:
    """Print the warnings about the cluster, and the number of its kept failures, to standard error.

    They are left out with ``-q`` and with ``--destination``. A call that names its nodes is typically a health probe,
    which must stay fast.
    """
    if invocation.quiet or remote.destination is not None:
        return
    servers = app._celeriac.operations.servers
    try:
        with cwd_in_path():
            if servers.broker_facts().shared and servers.missing_database() is None:
                for warning in app._celeriac.operations.health.warnings(timeout_s=remote.wait_s):
                    click.echo(escape_controls(f"Warning: {warning.text}"), err=True)
                _print_kept_failures(app)
    except CeleriacError as error:  # the exit code is about the nodes alone
        click.echo(f"Warning: Not everything could be checked: {error}", err=True)


def _print_kept_failures(app: Celeriac) -> None:
    """Print how many tasks `celeriac failures` would show, which includes the dead letters, unless there are none."""
    operations = app._celeriac.operations
    if not operations.servers.can_administer():
        return

    count = sum(queue.failed + queue.dead for queue in operations.queues.list(configured=True))
    if count:
        click.echo(f"Keeping {counted(count, 'failure')}. For details: {suggest_command('failures')}", err=True)


def _show_nodes(invocation: Invocation, app: Celeriac, remote: RemoteOptions) -> int:
    received = broadcast_command(app, "stats", {}, remote)
    nodes = NodeReplies(
        {node: _node(node, stats) for node, stats in received.answers.items()}, received.replies, received.listeners
    )

    if remote.wants_json:
        print_json(nodes)
    elif is_for_scripts():
        print_for_scripts(invocation, nodes, shows_replies=False)
    else:
        from celeriac.cli.output.nodes import show_nodes
        from celeriac.cli.output.tables import make_display

        show_nodes(make_display(invocation), nodes.answers)

    if not remote.wants_json and (is_for_scripts() or not invocation.quiet):
        print_count(nodes)
    warn_missing_replies(invocation, nodes, remote)
    return nodes.exit_code


def _node(name: str, stats: Any) -> dict[str, Any]:
    """Summarize a node's stats. The keys are part of the ``--json`` output and must stay stable."""
    worker = WorkerStatus.from_stats(name, stats)
    if worker is None:
        return {"error": str(stats.get("error", stats)) if isinstance(stats, dict) else str(stats)}
    keys = ("pid", "uptime_s", "pool", "concurrency", "pools", "active", "reserved", "done", "queues", "release")
    return {"ok": "pong", **{key: getattr(worker, key) for key in keys}}
