"""The list of bundles, the page of one, and the four actions."""

from __future__ import annotations

from typing import Any

from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, action, query
from celeriac.operations import BundlePage, BundleStatus


@query("bundles")
def bundles(cluster: Cluster, limit: Limit = 50, cursor: Name | None = None) -> BundlePage:
    """Return one page of the bundles."""
    return cluster.operations.bundles.list(limit=limit, cursor=cursor)


@query("bundle")
def bundle(cluster: Cluster, name: Name) -> BundleStatus:
    """Return the state and the counts of a bundle."""
    return cluster.operations.bundles.get(name)


@query("bundle/why")
def why(cluster: Cluster, name: Name) -> dict[str, Any]:
    """Return why a bundle has not ended. That takes a search of the broker, for which the counts need not wait."""
    return {"reasons": cluster.operations.bundles.why(name)}


@action("bundles/pause")
def pause(cluster: Cluster, name: Name) -> dict[str, bool]:
    """Pause a bundle."""
    return {"has_changed": cluster.operations.bundles.pause(name)}


@action("bundles/resume")
def resume(cluster: Cluster, name: Name) -> dict[str, bool]:
    """Resume a bundle."""
    return {"has_changed": cluster.operations.bundles.resume(name)}


@action("bundles/close")
def close(cluster: Cluster, name: Name) -> dict[str, bool]:
    """Close a bundle."""
    return {"has_changed": cluster.operations.bundles.close(name)}


@action("bundles/cancel")
def cancel(cluster: Cluster, name: Name, at_once: bool = False) -> dict[str, bool]:
    """Cancel a bundle. With `at_once`, it ends without waiting for its running calls."""
    return {"has_changed": cluster.operations.bundles.cancel(name, wait=not at_once)}
