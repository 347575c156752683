"""The tasks that have failed and are kept."""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import asdict

from celeriac.console.as_data import letter_to_dict
from celeriac.console.bulk import BulkStep, answer_bulk
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, Time, action, query
from celeriac.operations import FailureFilter, InvalidArgument


class _Match(Struct, frozen=True, forbid_unknown_fields=True):
    """The fields of a `FailureFilter`, as a request gives them."""

    task: Name | None = None
    error: Name | None = None
    group: Name | None = None
    queue: Name | None = None
    search: Name | None = None
    lane: Name | None = None
    since: Time | None = None
    until: Time | None = None


@query("failures")
def failures(
    cluster: Cluster,
    task: Name | None = None,
    error: Name | None = None,
    group: Name | None = None,
    queue: Name | None = None,
    search: Name | None = None,
    lane: Name | None = None,
    since: Time | None = None,
    until: Time | None = None,
    page_until: Time | None = None,
    limit: Limit = 50,
) -> dict[str, Any]:
    """Return the groups that match, and a page of their tasks that begins at `page_until`."""
    operations = cluster.operations.failures
    fields: dict[str, Any] = {
        "task": task,
        "error": error,
        "group": group,
        "queue": queue,
        "search": search,
        "lane": lane,
    }
    summary = operations.groups(FailureFilter(**fields, since=since, until=until))
    page = operations.list(FailureFilter(**fields, since=since, until=page_until or until), limit=limit)
    return {
        **asdict(summary),
        "groups": [{**asdict(each), "error": asdict(each.error)} for each in summary.groups],
        "tasks": [letter_to_dict(each) for each in page.tasks],
        "next_until": page.next_until,
        "is_on": cluster.app.conf["task_keep_failures"],
    }


@action("failures/retry")
def retry(
    cluster: Cluster, ids: tuple[Name, ...] = (), match: _Match | None = None, step: BulkStep | None = None
) -> dict[str, Any]:
    """Retry the tasks with these ids, or all that `match`."""
    return answer_bulk(cluster.operations.failures.retrying(_selection(ids, match)), step)


@action("failures/delete")
def delete(
    cluster: Cluster, ids: tuple[Name, ...] = (), match: _Match | None = None, step: BulkStep | None = None
) -> dict[str, Any]:
    """Delete the failures with these ids, or all that `match`."""
    return answer_bulk(cluster.operations.failures.deleting(_selection(ids, match)), step)


def _selection(ids: tuple[str, ...], match: _Match | None) -> tuple[str, ...] | FailureFilter:
    if bool(ids) == (match is not None):
        raise InvalidArgument("ids", "give either a list of task ids, or `match`, which may be {} for all")
    return ids if match is None else FailureFilter(**asdict(match))
