"""Open and failed workflows, and the workflow of a task."""

from __future__ import annotations

from celeriac._core.monitoring.history.workflows import WorkflowState
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, Time, action, query
from celeriac.operations import WorkflowGraph, WorkflowPage


@query("workflows")
def workflows(
    cluster: Cluster, state: WorkflowState | None = None, before_at: Time | None = None, limit: Limit = 50
) -> WorkflowPage:
    """Return a page of the open and failed workflows."""
    return cluster.operations.workflows.list(state, limit=limit, before_at=before_at)


@query("workflow")
def workflow(cluster: Cluster, id: Name) -> WorkflowGraph:  # noqa: A002 - a key of the request
    """Return the workflow that a task or a group belongs to."""
    return cluster.operations.workflows.graph(id)


@action("workflows/dismiss")
def dismiss(cluster: Cluster, id: Name) -> None:  # noqa: A002 - a key of the request
    """Remove a workflow from the list."""
    cluster.operations.workflows.dismiss(id)
