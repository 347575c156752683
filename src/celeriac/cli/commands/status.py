"""List the nodes that are online."""

from __future__ import annotations

import time
from typing import Any

import click

from celeriac.cli.command import CliCommand
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.remote import (
    NodeReplies,
    broadcast_command,
    is_for_scripts,
    merge_remote_options,
    print_count,
    print_for_scripts,
    print_json,
    remote_options,
    warn_missing_replies,
)
from celeriac.operations import WorkerStatus

_EPILOG = """
\b
Examples:
  celeriac -A proj status
  celeriac -A proj status --json
  celeriac -A proj status -d w1@box -t 5

\b
pool      pool type and concurrency
running   tasks that are running now
claimed   further tasks that it holds for its next free slots
done      tasks finished since the node started

\b
Exit code: 0, or 69 if no nodes replied.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@remote_options
@click.pass_obj
def status(invocation: Invocation, /, **params: Any) -> int:
    """List the nodes that are online, with their pools and task counts."""
    remote = merge_remote_options(params)
    app = load_app(invocation)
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

        show_nodes(make_display(invocation, time.time()), nodes.answers)
    if not remote.wants_json and (is_for_scripts() or not invocation.quiet):
        print_count(nodes)
    warn_missing_replies(invocation, nodes, remote)
    return nodes.exit_code


def _node(name: str, stats: Any) -> dict[str, Any]:
    """Summarize a node's stats. The keys are part of the ``--json`` output and must stay stable."""
    worker = WorkerStatus.from_stats(name, stats)
    if worker is None:
        return {"error": str(stats.get("error", stats)) if isinstance(stats, dict) else str(stats)}
    keys = ("pid", "uptime_s", "pool", "concurrency", "pools", "active", "reserved", "done", "queues")
    return {"ok": "pong", **{key: getattr(worker, key) for key in keys}}
