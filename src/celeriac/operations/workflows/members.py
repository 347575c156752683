"""The tasks in the queues that belong to a workflow, for the plan of its cancellation.

A filter selects a workflow by the call that has begun it. That call may have fanned out to the work of other customers,
which the cancellation stops too. Only the messages of that work show whose it is.
"""

from __future__ import annotations

from collections.abc import Collection

from celeriac._core.model.marks.cancel_scope import scope_of
from celeriac._core.model.marks.internal_tasks import UNLISTED_TASKS
from celeriac._core.model.message import Message
from celeriac._core.monitoring.shown_calls import ShownCall
from celeriac._features.durable.journals.messages import is_continuation
from celeriac.operations.connections import Connections
from celeriac.operations.dependents import Dependents, describe_others
from celeriac.operations.messages import canvas_position_of, head_of
from celeriac.operations.subjects import QueueSearch, unspent


def workflow_ids_of(connections: Connections, message: Message) -> set[str]:
    """Return the ids whose cancellation stops a message: its own, and those of the workflows that it is in."""
    position = canvas_position_of(connections.app, message)
    end_ids = [position.end_id] if position is not None and position.end_id else []
    return {message.id, *scope_of(message).ancestors, *end_ids}


def others_in(connections: Connections, workflow_ids: Collection[str], search: str | None) -> dict[str, str]:
    """Return effects, by the id of a workflow, that name its unfinished tasks which a search has not meant."""
    words = connections.search(search)
    if not words or not workflow_ids:
        return {}

    calls: dict[str, dict[str, ShownCall]] = {workflow_id: {} for workflow_id in workflow_ids}
    messages = QueueSearch(connections).messages()
    members = [message for message in messages if not calls.keys().isdisjoint(workflow_ids_of(connections, message))]
    dependents = Dependents(connections)

    for message in unspent(connections, members):
        head = head_of(message)
        for workflow_id in calls.keys() & workflow_ids_of(connections, message):
            # The search has selected a durable task itself, if only by its id or its error.
            is_selected_task = message.id == workflow_id and is_continuation(message)
            if not is_selected_task and message.task not in UNLISTED_TASKS:
                calls[workflow_id][message.id] = ShownCall(message.task, head.argsrepr, head.kwargsrepr)
            calls[workflow_id] |= dependents.later_calls(message)

    return {workflow_id: text for workflow_id, each in calls.items() if (text := describe_others(words, each))}
