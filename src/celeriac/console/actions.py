"""The requests that change something."""

from __future__ import annotations

from typing import Any

from celeriac.app.control import revoke_tasks
from celeriac.app.dead_letters import DeadLetterFilter, apply_in_batches, select_dead_letters
from celeriac.client import unique
from celeriac.console.cluster import Cluster
from celeriac.console.params import DeadLetterSelection, QueueParams, RevokeParams, ScheduleParams
from celeriac.web.security import RequestError


def _known_queue(cluster: Cluster, params: QueueParams) -> str:
    if all(depth.queue != params.queue for depth in cluster.depths()):
        cluster.forget_cached()
    if all(depth.queue != params.queue for depth in cluster.depths()):
        raise RequestError("queue", f"there is no queue named {params.queue[:100]!r}", 404)
    return params.queue


def pause_queue(cluster: Cluster, params: QueueParams) -> dict[str, Any]:
    """Stop deliveries from a queue."""
    cluster.admin().pause(_known_queue(cluster, params), True)
    return {}


def resume_queue(cluster: Cluster, params: QueueParams) -> dict[str, Any]:
    """Resume deliveries from a queue."""
    cluster.admin().pause(_known_queue(cluster, params), False)
    return {}


def purge_queue(cluster: Cluster, params: QueueParams) -> dict[str, Any]:
    """Delete the ready and delayed messages of a queue, and return their number."""
    return {"count": unique.purge_queue(cluster.app, cluster.admin(), _known_queue(cluster, params))}


def pause_schedule(cluster: Cluster, params: ScheduleParams) -> dict[str, Any]:
    """Stop sending a periodic task."""
    cluster.app.schedules.pause(params.name)
    return {}


def resume_schedule(cluster: Cluster, params: ScheduleParams) -> dict[str, Any]:
    """Resume a periodic task."""
    cluster.app.schedules.resume(params.name)
    return {}


def trigger_schedule(cluster: Cluster, params: ScheduleParams) -> dict[str, Any]:
    """Send a periodic task now, and return its id."""
    return {"id": cluster.app.schedules.trigger(params.name).id}


def _selected_ids(cluster: Cluster, params: DeadLetterSelection) -> list[str]:
    if params.all == bool(params.ids):
        raise RequestError("ids", "give either a list of task ids, or `all`: true")
    if params.ids:
        return list(params.ids)
    found = select_dead_letters(cluster.admin(), DeadLetterFilter(params.queue, None, params.text))
    return [letter.message.id for letter in reversed(found)]


def retry_dead_letters(cluster: Cluster, params: DeadLetterSelection) -> dict[str, Any]:
    """Return dead letters to their queues, and return their number."""
    return {"count": apply_in_batches(cluster.admin().revive, _selected_ids(cluster, params))}


def drop_dead_letters(cluster: Cluster, params: DeadLetterSelection) -> dict[str, Any]:
    """Delete dead letters, and return their number."""
    return {"count": apply_in_batches(cluster.admin().drop, _selected_ids(cluster, params))}


def revoke_task(cluster: Cluster, params: RevokeParams) -> dict[str, Any]:
    """Revoke a task."""
    revoke_tasks(cluster.app, params.id, params.terminate, None, cluster.results)
    return {}
