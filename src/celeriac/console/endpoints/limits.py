"""Cluster-wide limits."""

from __future__ import annotations

from typing import Any, Literal

from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Name, action, query
from celeriac.operations.waiting.limits import describe_return_of_calls


@query("limits")
def limits(cluster: Cluster) -> dict[str, Any]:
    """Return the limits with their use."""
    return {"limits": cluster.operations.limits.list()}


@action("limits/set")
def set_limit(
    cluster: Cluster,
    name: Name,
    rate: Name | None = None,
    max_concurrency: int | Literal["unlimited"] | None = None,
    key: str | list[str | None] | None = None,
) -> dict[str, Any]:
    """Change what a limit allows, for one key or for all. A `note` says when that reaches the calls that wait."""
    has_changed = cluster.operations.limits.set(name, rate=rate, max_concurrency=max_concurrency, key=key)
    return {"has_changed": has_changed, "note": describe_return_of_calls(cluster.operations.servers.broker_facts())}


@action("limits/reset")
def reset(cluster: Cluster, name: Name, key: str | list[str | None] | None = None) -> dict[str, Any]:
    """Undo a change, and return whether there was one. A `note` says when that reaches the calls that wait."""
    was_set = cluster.operations.limits.reset(name, key=key)
    note = describe_return_of_calls(cluster.operations.servers.broker_facts()) if was_set else None
    return {"was_set": was_set, "note": note}
