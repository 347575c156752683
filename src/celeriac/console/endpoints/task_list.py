"""The endpoints of the console's list of tasks.

Besides the tabs of the states, the tab ``runs`` has every run in the history, however it ended. Of the list's actions,
only revoking is in this module. Moving, deleting and retrying are among the endpoints for queues and for failures.
"""

from __future__ import annotations

from itertools import islice
from typing import Any, Literal, get_args

from msgspec import Struct
from msgspec.structs import asdict

from celeriac._core.model.errors import CeleriacError
from celeriac.console.as_data import task_to_dict
from celeriac.console.bulk import BulkPage, answer_bulk
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, Time, action, query
from celeriac.operations import InvalidArgument
from celeriac.operations.tasks.listing import Tab, TaskFilter
from celeriac.operations.tasks.revoking import RevokeIds, cancelling_planned
from celeriac.operations.tasks.revoking_running import RevokeMatching

_VALUES_SHOWN = 8

_Outcome = Literal["SUCCESS", "FAILURE", "RETRY", "REVOKED", "IGNORED", "INTERRUPTED", "SUSPENDED"]


class _Match(Struct, frozen=True, forbid_unknown_fields=True):
    """The filter in the parameter `match`, which selects the tasks to revoke."""

    tab: Literal["running"]
    task: Name | None = None
    queue: Name | None = None
    search: Name | None = None


@query("tasks")
def tasks(
    cluster: Cluster,
    tab: Tab,
    task: Name | None = None,
    queue: Name | None = None,
    search: Name | None = None,
    since: Time | None = None,
    until: Time | None = None,
    error: Name | None = None,
    group: Name | None = None,
    worker: Name | None = None,
    release: Name | None = None,
    outcome: _Outcome | None = None,
    cursor: Name | None = None,
    limit: Limit = 50,
) -> dict[str, Any]:
    """Return a page of one tab."""
    selection = TaskFilter(
        task=task,
        queue=queue,
        search=search,
        since=since,
        until=until,
        error=error,
        group=group,
        worker=worker,
        release=release,
        outcome=outcome,
    )

    page = cluster.operations.task_list.page(tab, selection, limit=limit, cursor=cursor)
    answer = {**asdict(page), "tasks": [task_to_dict(cluster, each) for each in page.tasks]}

    if tab in {"waiting", "delayed"}:
        # Waiting tasks can be moved, deleted or run now only on a broker that can search its queues.
        answer["can_change"] = cluster.operations.queues.can_search()
    if tab in {"succeeded", "runs"}:
        answer["has_history"] = bool(page.tasks) or cluster.app._celeriac.history.has_runs()
    return answer


@query("tasks/counts")
def counts(
    cluster: Cluster, task: Name | None = None, queue: Name | None = None, search: Name | None = None
) -> dict[str, Any]:
    """Return the number of matching tasks in each state, or the reason why it is not known."""
    selection = TaskFilter(task=task, queue=queue, search=search)
    return {tab: _count(cluster, tab, selection) for tab in get_args(Tab) if tab != "runs"}


def _count(cluster: Cluster, tab: Tab, selection: TaskFilter) -> dict[str, Any]:
    try:
        return asdict(cluster.operations.task_list.count(tab, selection))
    except InvalidArgument:
        raise
    except (CeleriacError, NotImplementedError) as error:
        # Only this tab gets the error. The other tabs may be read from other stores, which may still work.
        return {"error": str(error)}


@query("tasks/values")
def values(
    cluster: Cluster,
    tab: Tab,
    task: Name | None = None,
    queue: Name | None = None,
    search: Name | None = None,
    since: Time | None = None,
    until: Time | None = None,
    error: Name | None = None,
    group: Name | None = None,
    worker: Name | None = None,
    release: Name | None = None,
    outcome: _Outcome | None = None,
    by: Name | None = None,
) -> dict[str, Any]:
    """Return the most frequent values of the task argument `by` among the matching tasks of a tab.

    Without `by`, an argument is chosen among those that the tasks name in `fair_by`, `ordered_by` or a limit.
    """
    selection = TaskFilter(
        task=task,
        queue=queue,
        search=search,
        since=since,
        until=until,
        error=error,
        group=group,
        worker=worker,
        release=release,
        outcome=outcome,
    )

    found = cluster.operations.task_list.count_by(tab, selection, by)
    rows = [{"value": value, "count": count} for value, count in islice(found.counts.items(), _VALUES_SHOWN)]
    return {**asdict(found), "counts": rows, "values": len(found.counts)}


@action("tasks/revoke")
def revoke(
    cluster: Cluster,
    ids: tuple[Name, ...] = (),
    match: _Match | None = None,
    terminate: bool = False,
    page: BulkPage | None = None,
) -> dict[str, Any]:
    """Revoke the tasks with these ids, or all that `match`. With `terminate`, also stop those that are running."""
    if bool(ids) == (match is not None):
        raise InvalidArgument("ids", "give either a list of task ids, or `match`")
    operations = cluster.operations
    if match is None:
        return answer_bulk(RevokeIds(operations.tasks, ids, terminate=terminate), page)
    selection = TaskFilter(task=match.task, queue=match.queue, search=match.search)
    by_filter = RevokeMatching(operations.tasks, operations.task_list, selection, terminate=terminate)
    return answer_bulk(by_filter if terminate else cancelling_planned(operations.tasks, by_filter), page)
