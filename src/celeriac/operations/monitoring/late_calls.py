"""Which calls have not started within their task's `start_within`, and what holds them."""

from __future__ import annotations

from typing import NamedTuple

from celeriac._core.model.message import Message
from celeriac._core.monitoring.oldest_calls import OldestCall
from celeriac.operations.connections import Connections
from celeriac.operations.waiting.queues import QueueOperations
from celeriac.operations.waiting.selection import key_of_lane
from celeriac.result.diagnosis import data_formats
from celeriac.result.limit_reasons import describe_holding_limits

_CLAIMED_READ_MAX = 2000
"""How many claimed messages of a queue are searched for a call that a worker holds."""


class LateCause(NamedTuple):
    """What is known about a late call. Either text may be empty."""

    key: str
    """Such as ``tenant=acme``."""
    limit: str
    """Such as ``the limit 'provider' (8/s)``."""


def late_calls(connections: Connections, queues: QueueOperations) -> list[OldestCall]:
    """Return the oldest call of each task that has a late one, the oldest first."""
    counter = connections.counter
    if not counter.start_within_by_task():
        return []

    by_task: dict[str, OldestCall] = {}
    for call in sorted(counter.oldest_calls(queues.list(periodic=True)), key=lambda each: -each.age_s):
        if call.is_late:
            by_task.setdefault(call.message.task, call)
    return list(by_task.values())


def cause_of(connections: Connections, call: OldestCall) -> LateCause:
    """Return the key of a late call, and the limits that hold it now."""
    app = connections.app
    task = app.tasks.get(call.message.task)
    if task is None:
        return LateCause("", "")

    message = _claimed_message(connections, call.message) if call.is_with_worker else call.message
    # The name of its lane stands in for a hidden key, and would tell a reader nothing.
    key = key_of_lane(connections, message.lane, message) if message.lane else ""
    limits = task._celeriac.policy.limits
    holding = None if limits is None else describe_holding_limits(app, message, limits, data_formats(app))
    return LateCause("" if key == message.lane else key, "" if holding is None else holding.text)


def _claimed_message(connections: Connections, reported: Message) -> Message:
    """Return the whole message of a call that a worker has reported, or else what the worker has said about it."""
    broker = connections.broker()
    if broker.admin is None or broker.backlog is None:
        return reported

    claimed = broker.admin.peek(reported.queue, _CLAIMED_READ_MAX, "claimed")
    messages = [view.message for view in claimed]
    # The worker may have handed it back since, and it is then the first of its lane.
    lane = broker.lanes.lane(reported.queue, reported.lane) if broker.lanes is not None and reported.lane else None
    if lane is not None and lane.first is not None:
        messages.append(lane.first.message)
    return next((message for message in messages if message.id == reported.id), reported)
