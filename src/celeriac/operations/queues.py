"""Queues and the tasks that wait in them: `app.operations.queues`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

from msgspec import Struct

from celeriac.client.unique import purge_queue
from celeriac.model.errors import InvalidArgument, NotFound
from celeriac.model.ids import one_or_many
from celeriac.model.message import Depth, MessageState
from celeriac.model.ports import SupportsBindingList, SupportsTopology
from celeriac.operations.connections import Connections
from celeriac.operations.messages import TaskMessage, describe_message, listing_limit
from celeriac.settings.adapters import make_entities


class WaitingTask(Struct, frozen=True):
    """A task whose message is in a queue."""

    message: TaskMessage
    state: MessageState
    """``ready``, ``delayed``, or ``claimed`` by a worker."""
    due_at: float | None
    """When a delayed task becomes ready, in POSIX seconds."""
    attempt: int
    """How often the message has been delivered."""
    crashes: int


class QueueBinding(Struct, frozen=True):
    """The binding of a queue to an exchange."""

    queue: str
    exchange: str
    routing_key: str


class QueueOperations:
    """Queues and the tasks that wait in them.

    The actions accept any name, so a queue can be paused before it is first used. `get` tells whether a name is known.
    """

    def __init__(self, connections: Connections) -> None:
        self._connections = connections

    def list(self, names: str | Sequence[str] = (), *, configured: bool = False) -> Sequence[Depth]:
        """Count the messages in queues.

        Args:
            names: The queues to count. By default, all that the broker knows.
            configured: Also count the queues in the app's settings, even if nothing was sent to them yet.

        Returns:
            One entry for each queue, sorted by name.
        """
        admin = self._connections.admin()
        found = {depth.queue: depth for depth in admin.depth(one_or_many(names))}
        if configured and (missing := [name for name in self._connections.app.router().queues if name not in found]):
            found |= {depth.queue: depth for depth in admin.depth(missing)}
        return [found[name] for name in sorted(found)]

    def get(self, queue: str) -> Depth:
        """Count the messages in one queue.

        Raises:
            NotFound: Neither the broker nor the app's settings know the queue.
        """
        for depth in self.list(configured=True):
            if depth.queue == queue:
                return depth
        raise NotFound("queue", f"there is no queue named {queue[:100]!r}")

    def peek(self, queue: str, *, state: MessageState | None = None, limit: int | None = 50) -> Sequence[WaitingTask]:
        """List the next tasks of a queue without consuming them. RabbitMQ marks their messages as redelivered.

        Args:
            queue: The name of the queue.
            state: List only the tasks in this state.
            limit: The most tasks to list, or None for all, up to a million.

        Returns:
            The tasks in delivery order: ready, then delayed by due time, then claimed.

        Raises:
            InvalidArgument: `state` or `limit` is invalid.
        """
        if state is not None and state not in get_args(MessageState):
            raise InvalidArgument("state", f"expected one of {', '.join(get_args(MessageState))}, not {state!r}")
        return [
            WaitingTask(describe_message(each.message), each.state, each.due_at, each.attempt, each.crashes)
            for each in self._connections.admin().peek(queue, listing_limit(limit), state)
        ]

    def pause(self, queue: str) -> None:
        """Stop deliveries from a queue to all workers, also to those that start later. Running tasks continue.

        Raises:
            BrokerRejected: The broker cannot pause queues.
        """
        self._connections.admin().pause(queue, True)

    def resume(self, queue: str) -> None:
        """Resume deliveries from a paused queue.

        Raises:
            BrokerRejected: The broker cannot pause queues.
        """
        self._connections.admin().pause(queue, False)

    def purge(self, queue: str) -> int:
        """Delete the ready and delayed tasks of a queue, and return their number. Dead letters and claimed tasks stay.

        A deleted unique task can be sent again at once.
        """
        return purge_queue(self._connections.app, self._connections.admin(), queue)

    def check_name(self, queue: str) -> None:
        """Check that a queue can have this name.

        Raises:
            BrokerRejected: The broker does not accept the name.
        """
        broker = self._connections.broker()
        if isinstance(broker, SupportsTopology):
            broker.check_queue(queue)

    def stored_bindings(self) -> Sequence[QueueBinding] | None:
        """Return the bindings that the broker stores, or None without connecting if it cannot list them."""
        if not isinstance(self._connections.make_broker(), SupportsBindingList):
            return None
        broker = self._connections.broker()
        assert isinstance(broker, SupportsBindingList)
        return [QueueBinding(*row) for row in broker.list_bindings()]

    def declared_bindings(self) -> Sequence[QueueBinding]:
        """Return the bindings in the app's settings. Does not connect."""
        app = self._connections.app
        entities = make_entities(app.conf)
        return [
            QueueBinding(name, exchange.name, key)
            for name in sorted({*entities.names(), *app.router().queues})
            for exchange, key, _ in entities.queue(name).all_bindings
        ]
