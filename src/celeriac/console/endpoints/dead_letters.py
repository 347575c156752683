"""Dead letters and parked messages."""

from __future__ import annotations

from typing import Any

from celeriac.console.as_data import letter_to_dict
from celeriac.console.bulk import BulkStep, answer_bulk
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, action, query
from celeriac.operations import DeadLetterFilter, InvalidArgument

# ruff: noqa: A002 - `all` is a key of the request


@query("dead")
def dead_letters(
    cluster: Cluster, queue: Name | None = None, text: Name | None = None, limit: Limit = 50
) -> dict[str, Any]:
    """Return the newest dead letters that match, including parked messages."""
    found = cluster.operations.dead_letters.list(DeadLetterFilter(queue=queue, search=text), limit=limit + 1)
    return {"letters": [letter_to_dict(each) for each in found[:limit]], "has_more": len(found) > limit}


@action("dead/retry")
def retry(
    cluster: Cluster,
    ids: tuple[Name, ...] = (),
    all: bool = False,
    queue: Name | None = None,
    text: Name | None = None,
    step: BulkStep | None = None,
) -> dict[str, Any]:
    """Return dead letters to their queues, and return their number."""
    return answer_bulk(cluster.operations.dead_letters.retrying(_selection(ids, all, queue, text)), step)


@action("dead/drop")
def drop(
    cluster: Cluster,
    ids: tuple[Name, ...] = (),
    all: bool = False,
    queue: Name | None = None,
    text: Name | None = None,
    step: BulkStep | None = None,
) -> dict[str, Any]:
    """Delete dead letters, and return their number."""
    return answer_bulk(cluster.operations.dead_letters.deleting(_selection(ids, all, queue, text)), step)


def _selection(
    ids: tuple[str, ...], all: bool, queue: str | None, text: str | None
) -> tuple[str, ...] | DeadLetterFilter:
    """Select the dead letters with these ids or, with `all`, every one that matches `queue` and `text`."""
    if all == bool(ids):
        raise InvalidArgument("ids", "give either a list of task ids, or `all`: true")
    if ids and (queue or text):
        raise InvalidArgument("ids", "they cannot be combined with `queue` or `text`")
    return ids or DeadLetterFilter(queue=queue, search=text)
