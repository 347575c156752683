"""Queues and the tasks that wait in them."""

from __future__ import annotations

import time
from typing import Any

from celeriac.console.as_data import message_to_dict
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, action, query
from celeriac.model.message import MessageState


@query("queues")
def queues(cluster: Cluster) -> dict[str, Any]:
    """Return the message counts of each queue."""
    cluster.sample_depths()  # a mounted console has no lifespan, so it samples while a page is open
    return {"queues": cluster.depths.get(), "now": time.time()}


@query("messages")
def messages(cluster: Cluster, queue: Name, state: MessageState = "ready", limit: Limit = 50) -> dict[str, Any]:
    """Return the next messages of a queue."""
    facts = cluster.operations.servers.broker_facts()
    if not facts.admin_sees_all:  # on RabbitMQ, every refresh of the page would mark the messages as redelivered
        raise NotImplementedError(f"the messages in a queue of the {facts.name} broker cannot be listed")
    waiting = cluster.operations.queues.peek(queue, state=state, limit=limit)
    return {"messages": [{**message_to_dict(each.message), "due_at": each.due_at} for each in waiting]}


@action("queues/pause")
def pause(cluster: Cluster, queue: Name) -> None:
    """Stop deliveries from a queue."""
    cluster.operations.queues.get(queue)  # refuses an unknown queue
    cluster.operations.queues.pause(queue)


@action("queues/resume")
def resume(cluster: Cluster, queue: Name) -> None:
    """Resume deliveries from a queue."""
    cluster.operations.queues.get(queue)
    cluster.operations.queues.resume(queue)


@action("queues/purge")
def purge(cluster: Cluster, queue: Name) -> dict[str, Any]:
    """Delete the ready and delayed messages of a queue, and return their number."""
    cluster.operations.queues.get(queue)
    return {"count": cluster.operations.queues.purge(queue)}
