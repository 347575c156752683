"""The durable tasks that have not finished, and the retry of a failed one from a step."""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict

from celeriac.console.bulk import BulkStep, answer_bulk
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, action, query


@query("durable")
def durable(
    cluster: Cluster,
    task: Name | None = None,
    awaits: Name | None = None,
    cursor: Name | None = None,
    limit: Limit = 50,
) -> dict[str, Any]:
    """Return a page of the unfinished durable tasks."""
    page = cluster.operations.durable.list(task=task, awaits=awaits, limit=limit, cursor=cursor)
    tasks = [{**asdict(each), "waits_for": each.wait and each.wait.text} for each in page.tasks]
    return {"tasks": tasks, "cursor": page.cursor}


@action("durable/retry")
def retry(cluster: Cluster, id: Name, from_step: Name, step: BulkStep | None = None) -> dict[str, Any]:  # noqa: A002 - a key of the request
    """Make a failed durable task forget a step and the later ones, and retry it."""
    return answer_bulk(cluster.operations.durable.retrying(id, from_step=from_step), step)
