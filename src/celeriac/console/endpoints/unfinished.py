"""The actions on many tasks that were stopped before their end."""

from __future__ import annotations

from typing import Any

from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Name, action, query
from celeriac.operations.unfinished import dismiss_action, stopped_actions

# ruff: noqa: A002 - `id` is a key of the request


@query("unfinished")
def unfinished(cluster: Cluster) -> dict[str, Any]:
    """Return the unfinished actions that no page is working on."""
    return {"actions": stopped_actions(cluster.app)}


@action("unfinished/dismiss")
def dismiss(cluster: Cluster, id: Name) -> None:
    """Stop listing an unfinished action."""
    dismiss_action(cluster.app, id)
