"""The list of workflows with its actions, and the graph of a canvas."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import asdict, replace

from celeriac.console.as_data import LISTED_CHARS_MAX, progress_to_dict
from celeriac.console.bulk import BulkPage, answer_bulk
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, action, query
from celeriac.operations import InvalidArgument, WorkflowCount, WorkflowFilter, WorkflowGraph, WorkflowSummary
from celeriac.operations.workflows.model import WorkflowTab

_Cursor = Annotated[str, Meta(min_length=1, max_length=16_000)]
"""Longer than a `Name`, because it has a position in each source of the list, and digests of the latest rows."""


class _Match(Struct, frozen=True, forbid_unknown_fields=True):
    """The fields of a `WorkflowFilter`, as a request gives them."""

    state: WorkflowTab | None = None
    task: Name | None = None
    awaits: Name | None = None
    search: Name | None = None


@query("workflows")
def workflows(
    cluster: Cluster,
    state: WorkflowTab | None = None,
    task: Name | None = None,
    awaits: Name | None = None,
    search: Name | None = None,
    cursor: _Cursor | None = None,
    limit: Limit = 50,
) -> dict[str, Any]:
    """Return a page of the workflows that match. Without a `state`, those are the failed and the open ones."""
    selection = WorkflowFilter(state=state, task=task, awaits=awaits, search=search)
    page = cluster.operations.workflows.list(selection, limit=limit, cursor=cursor)
    return {**asdict(page), "workflows": [_workflow_to_dict(each) for each in page.workflows]}


@query("workflows/counts")
def counts(
    cluster: Cluster, task: Name | None = None, awaits: Name | None = None, search: Name | None = None
) -> dict[str, Any]:
    """Return the number of matches on each tab, and the awaited events. Without the history, ended ones have no number."""
    operations = cluster.operations.workflows

    def count(state: WorkflowTab | None, awaits: str | None = None) -> WorkflowCount:
        return operations.count(WorkflowFilter(state=state, task=task, awaits=awaits, search=search))

    by_tab = {"failed": count("failed"), "running": count("running", awaits), "suspended": count("suspended", awaits)}
    # A filter by event leaves the failed ones out of the first tab.
    summed = [found for tab, found in by_tab.items() if awaits is None or tab != "failed"]
    by_tab[""] = WorkflowCount(sum(each.count for each in summed), any(each.is_lower_bound for each in summed))

    if operations.has_history():
        by_tab |= {"succeeded": count("succeeded"), "cancelled": count("cancelled")}
    return {"tabs": by_tab, "events": operations.awaited_events()}


def _workflow_to_dict(workflow: WorkflowSummary) -> dict[str, Any]:
    error = workflow.error
    if error is not None:
        error = replace(error, text=error.text[:LISTED_CHARS_MAX], call=error.call[:LISTED_CHARS_MAX])

    return asdict(workflow) | {
        "arguments": workflow.arguments and workflow.arguments[:LISTED_CHARS_MAX],
        "progress": progress_to_dict(workflow.progress),
        "error": error,
    }


@query("workflow")
def workflow(cluster: Cluster, id: Name) -> WorkflowGraph:  # noqa: A002 - a key of the request
    """Return the canvas that a task or a group belongs to."""
    return cluster.operations.workflows.graph(id)


@action("workflows/retry")
def retry(
    cluster: Cluster, ids: tuple[Name, ...] = (), match: _Match | None = None, page: BulkPage | None = None
) -> dict[str, Any]:
    """Retry the workflows with these ids, or the failed ones that `match`."""
    return answer_bulk(cluster.operations.workflows.retrying(_selection(ids, match)), page)


@action("workflows/cancel")
def cancel(
    cluster: Cluster, ids: tuple[Name, ...] = (), match: _Match | None = None, page: BulkPage | None = None
) -> dict[str, Any]:
    """Cancel the workflows with these ids, or all that `match`."""
    return answer_bulk(cluster.operations.workflows.cancelling(_selection(ids, match)), page)


@action("workflows/dismiss")
def dismiss(cluster: Cluster, id: Name) -> None:  # noqa: A002 - a key of the request
    """Remove a failed canvas from the list that has no kept failure."""
    cluster.operations.workflows.dismiss(id)


def _selection(ids: tuple[str, ...], match: _Match | None) -> tuple[str, ...] | WorkflowFilter:
    if bool(ids) == (match is not None):
        raise InvalidArgument("ids", "give either a list of workflow ids, or `match`, which may be {} for all")
    return ids if match is None else WorkflowFilter(**asdict(match))
