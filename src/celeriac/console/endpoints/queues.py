"""Queues and the tasks that wait in them."""

from __future__ import annotations

import time
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict

from celeriac._core.model.errors import InvalidArgument
from celeriac._core.model.message import MessageState, WaitingState
from celeriac._core.monitoring.search import Search
from celeriac.console.as_data import LISTED_CHARS_MAX, message_to_dict
from celeriac.console.bulk import BulkStep, answer_bulk
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, action, query
from celeriac.operations import WaitingFilter, WaitingPage, WaitingTask
from celeriac.operations.activity import Period

_COUNTS_SHOWN = 10


class _Match(Struct, frozen=True, forbid_unknown_fields=True):
    state: WaitingState | None = None
    task: Name | None = None
    search: Name | None = None
    lane: Name | None = None


@query("queues")
def queues(cluster: Cluster) -> dict[str, Any]:
    """Return the message counts of each queue."""
    cluster.sample_depths()  # a mounted console has no lifespan, so it samples while a page is open
    return {"queues": cluster.depths.get(), "now": time.time()}


@query("queues/stats")
def stats(cluster: Cluster, queue: Name | None = None) -> dict[str, Any]:
    """Return the age and the rates of one queue, or of all. The rates come from the samples of earlier requests."""
    found = cluster.operations.queues.stats(queue or (), configured=not queue, interval_s=0)
    return {"stats": found, "now": time.time()}


@query("queues/activity")
def activity(cluster: Cluster, queue: Name, period: Period = "5m") -> dict[str, Any]:
    """Return the points of a queue's chart."""
    report = cluster.operations.activity.report(period, queue=queue)
    return {"step_s": report.step_s, "points": [{"at": each.at, "waiting": each.waiting} for each in report.points]}


@query("messages")
def messages(
    cluster: Cluster,
    queue: Name,
    state: MessageState = "ready",
    task: Name | None = None,
    search: Name | None = None,
    lane: Name | None = None,
    cursor: Name | None = None,
    whole: bool = False,
    limit: Limit = 50,
) -> dict[str, Any]:
    """Return a page of the messages of a queue."""
    facts = cluster.operations.servers.broker_facts()
    operations = cluster.operations.queues
    if not facts.admin_sees_all:  # on RabbitMQ, every refresh of the page would mark the messages as redelivered
        raise NotImplementedError(f"the messages in a queue of the {facts.name} broker cannot be listed")
    is_plain = not (task or search or lane or cursor)
    if is_plain and (state == "claimed" or not operations.can_search()):
        page = WaitingPage(operations.peek(queue, state=state, limit=limit), None, 0)
    elif state == "claimed":
        raise InvalidArgument("state", "only ready and delayed tasks can be searched")
    else:
        selection = WaitingFilter(state=state, task=task, search=search, lane=lane)
        page = operations.search(queue, selection, limit=limit, cursor=cursor, whole=whole)
    rows = [_waiting_to_dict(cluster, each) for each in page.tasks]
    return {
        "messages": rows,
        "cursor": page.cursor,
        "examined": page.examined,
        "unreadable": page.unreadable,
        "can_search": operations.can_search(),
    }


@query("queues/counts")
def counts(
    cluster: Cluster,
    queue: Name,
    state: WaitingState | None = None,
    task: Name | None = None,
    search: Name | None = None,
    lane: Name | None = None,
    by: Name | None = None,
) -> dict[str, Any]:
    """Return the most frequent tasks of a queue, or values of the argument `by`."""
    found = cluster.operations.queues.count(
        queue, WaitingFilter(state=state, task=task, search=search, lane=lane), by=by
    )
    rows = [{"value": value, "count": count} for value, count in [*found.counts.items()][:_COUNTS_SHOWN]]
    return {**asdict(found), "counts": rows, "total": sum(found.counts.values()), "values": len(found.counts)}


@query("queues/lanes")
def lanes(cluster: Cluster, queue: Name) -> dict[str, Any]:
    """Return the longest lanes of a queue, and what is paused in it."""
    found = cluster.operations.queues.lanes(queue)
    rows = [{**asdict(lane), "first": lane.first and _waiting_to_dict(cluster, lane.first)} for lane in found]
    return {"lanes": rows, "paused": cluster.operations.queues.paused_lanes(queue)}


def _waiting_to_dict(cluster: Cluster, task: WaitingTask) -> dict[str, Any]:
    named_args = Search(None, lambda: cluster.app.tasks).with_names(task.message.name, task.message.args)
    return (
        message_to_dict(task.message)
        | {"named_args": named_args[:LISTED_CHARS_MAX]}
        | {name: getattr(task, name) for name in ("state", "due_at", "sent_at", "is_revoked")}
    )


@action("queues/move")
def move(
    cluster: Cluster,
    queue: Name,
    to: Name,
    ids: tuple[Name, ...] = (),
    match: _Match | None = None,
    step: BulkStep | None = None,
) -> dict[str, Any]:
    """Move the waiting tasks with these ids, or all that `match`, to another queue."""
    return answer_bulk(cluster.operations.queues.moving(queue, _selection(ids, match), to=to), step)


@action("queues/delete")
def delete(
    cluster: Cluster, queue: Name, ids: tuple[Name, ...] = (), match: _Match | None = None, step: BulkStep | None = None
) -> dict[str, Any]:
    """Delete the waiting tasks with these ids, or all that `match`."""
    return answer_bulk(cluster.operations.queues.deleting(queue, _selection(ids, match)), step)


@action("queues/run-now")
def run_now(
    cluster: Cluster, queue: Name, ids: tuple[Name, ...] = (), match: _Match | None = None, step: BulkStep | None = None
) -> dict[str, Any]:
    """Make the delayed tasks with these ids, or all that `match`, ready."""
    return answer_bulk(cluster.operations.queues.running_now(queue, _selection(ids, match)), step)


def _selection(ids: tuple[str, ...], match: _Match | None) -> tuple[str, ...] | WaitingFilter:
    if bool(ids) == (match is not None):
        raise InvalidArgument("ids", "give either a list of task ids, or `match`, which may be {} for all")
    return ids if match is None else WaitingFilter(**asdict(match))


@action("queues/pause")
def pause(cluster: Cluster, queue: Name, lane: Name | None = None) -> None:
    """Stop deliveries from a queue, or from one of its lanes."""
    cluster.operations.queues.get(queue)  # refuses an unknown queue
    cluster.operations.queues.pause(queue, lane=lane)


@action("queues/resume")
def resume(cluster: Cluster, queue: Name, lane: Name | None = None) -> None:
    """Resume deliveries from a queue, or from one of its lanes."""
    if lane is None:  # a queue whose only trace is a paused lane may not be listed
        cluster.operations.queues.get(queue)
    cluster.operations.queues.resume(queue, lane=lane)


@query("queues/paused-tasks")
def paused_tasks(cluster: Cluster) -> dict[str, Any]:
    """Return the names of the paused tasks."""
    return {"tasks": cluster.operations.queues.paused_tasks()}


@action("queues/pause-task")
def pause_task(cluster: Cluster, task: Name) -> None:
    """Let no worker start the task with this name."""
    cluster.operations.queues.pause_task(task)


@action("queues/resume-task")
def resume_task(cluster: Cluster, task: Name) -> None:
    """Let workers start a paused task again."""
    cluster.operations.queues.resume_task(task)


@action("queues/purge")
def purge(cluster: Cluster, queue: Name) -> dict[str, Any]:
    """Delete the ready and delayed messages of a queue, and return their number."""
    cluster.operations.queues.get(queue)
    return {"count": cluster.operations.queues.purge(queue)}
