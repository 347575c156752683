"""Cluster-wide limits."""

from __future__ import annotations

from typing import Any, Literal

from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Name, action, query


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
) -> None:
    """Change what a limit allows, for one key or for all."""
    cluster.operations.limits.set(name, rate=rate, max_concurrency=max_concurrency, key=key)


@action("limits/reset")
def reset(cluster: Cluster, name: Name, key: str | list[str | None] | None = None) -> dict[str, Any]:
    """Undo a change, and return whether there was one."""
    return {"was_set": cluster.operations.limits.reset(name, key=key)}
