"""The retry of a failed durable task from a step."""

from __future__ import annotations

from typing import Any

from celeriac.console.bulk import BulkPage, answer_bulk
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Name, action


@action("durable/retry")
def retry(cluster: Cluster, id: Name, from_step: Name, page: BulkPage | None = None) -> dict[str, Any]:  # noqa: A002 - a key of the request
    """Make a failed durable task forget a step and the later ones, and retry it."""
    return answer_bulk(cluster.operations.durable.retrying(id, from_step=from_step), page)
