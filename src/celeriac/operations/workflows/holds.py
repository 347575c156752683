"""Finding the pause or the limit that holds a running workflow.

No record says that. It follows from the waiting messages, so the front of each queue that can hold a task is read once
for a whole page.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from celeriac._core.limits.table import known_pauses
from celeriac._core.model.message import Depth, PeekedMessage
from celeriac._features.durable.journals.messages import is_timer
from celeriac.operations.connections import Connections
from celeriac.operations.messages import canvas_position_of
from celeriac.result.diagnosis import Explainer

_QUEUES_MAX = 10
_MESSAGES_MAX = 2000
"""How many ready messages are read, and how many delayed ones. The queues share that number equally."""


def find_holds(connections: Connections, workflow_ids: Mapping[str, str]) -> dict[str, str]:
    """Return texts such as ``the pause of the queue 'mail'`` by the ids of the workflows that are held.

    Args:
        connections: The app's servers.
        workflow_ids: The id of each workflow, by its own id and by those of the tasks whose call it waits for.
    """
    broker = connections.broker()
    # On RabbitMQ, looking at a message would mark it as redelivered.
    if not workflow_ids or broker.admin is None or not broker.facts.admin_sees_all:
        return {}

    connections.app._celeriac.load_tasks()  # for their limits
    explainer = Explainer(connections.app, broker, (), ())
    holds: dict[str, str] = {}
    examined: set[tuple[object, ...]] = set()

    for depth, view in _front_messages(connections):
        message = view.message
        position = None if message.id in workflow_ids else canvas_position_of(connections.app, message)
        workflow_id = workflow_ids.get(message.id if position is None else position.end_id)

        # Each answer costs requests, and is the same for the members of a group that wait in the same way.
        way = (workflow_id, depth.queue, view.state, message.task, message.lane)
        if workflow_id is None or workflow_id in holds or way in examined:
            continue
        examined.add(way)

        if hold := explainer.hold_of(depth, view):
            holds[workflow_id] = hold
    return holds


def _front_messages(connections: Connections) -> Iterator[tuple[Depth, PeekedMessage]]:
    """Yield the first messages of the queues in which a task may be held, without the timers of durable tasks."""
    depths = [depth for depth in connections.depths.get() if depth.ready or depth.delayed]
    if not known_pauses(connections.app._celeriac.state_store.open):
        counted = zip(depths, connections.counts(depths), strict=True)
        depths = [depth for depth, counts in counted if depth.paused or counts.blocked]

    admin = connections.admin()
    depths = depths[:_QUEUES_MAX]
    for depth in depths:
        limit = _MESSAGES_MAX // len(depths)
        views = [*admin.peek(depth.queue, limit, "ready"), *admin.peek(depth.queue, limit, "delayed")]
        yield from ((depth, view) for view in views if not is_timer(view))
