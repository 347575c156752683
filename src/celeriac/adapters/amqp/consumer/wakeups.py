"""The wakeups of a worker node, which waits on the socket to which the server pushes deliveries."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from celeriac._core.model.ports import Wakeups
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.consumer.node import NodeConsumer
from celeriac.adapters.amqp.delays import DueTimes
from celeriac.adapters.base.errors import STORE_ERRORS

_POLL_S = 1.0
"""How often a caller that does not listen is told to look for messages."""


class AmqpWakeups(Wakeups):
    """Tells a node when deliveries have arrived or are due.

    Args:
        connection: The connection for consuming.
        due_times: The due times of the delayed messages that the broker object has published.
        check_open: Raises BrokerUnavailable if the broker is closed.
    """

    node: NodeConsumer
    """The broker sets it, and replaces it when it is closed and after a fork."""

    def __init__(self, connection: SharedAmqpConnection, due_times: DueTimes, check_open: Callable[[], None]) -> None:
        self._connection = connection
        self._due_times = due_times
        self._check_open = check_open
        self._polled_at = 0.0

    def listen(self, queues: Sequence[str]) -> int | None:
        """Start push delivery and return the descriptor to wait on. An empty `queues` suspends listening."""
        self._check_open()
        if not queues:
            self.node.suspend_listening()
            return None
        self.node.start_listening(queues)
        return self._connection.fileno()

    def drain_wakeups(self) -> bool:
        """Read pending input and return whether `take` should be called."""
        with suppress(*STORE_ERRORS):  # `take` reports a lost connection
            self._connection.poll_events(0.0, is_reader=True)
        self.node.process_hold_queues()
        push = self.node.push
        return push.is_waiting or push.needs_demand(push.wanted) or not self._connection.is_open

    def has_changed(self) -> bool:
        """Return whether `take` should be called even though the descriptor is not readable."""
        node = self.node
        if node.is_listening:
            return node.push.is_waiting or node.push.needs_demand(node.queues)
        now = time.monotonic()
        if now - self._polled_at < _POLL_S:
            return False
        self._polled_at = now
        return True

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return the Unix time at which the next delayed message known to the broker object is due, or None."""
        in_process = self.node.dispatcher.next_due_at
        on_server = self._due_times.earliest(queues)
        if in_process is None:
            return on_server
        if on_server is None:
            return in_process
        return min(in_process, on_server)

    def wake_listener(self, queue: str) -> None:
        """Wake the threads that wait on the broker object. Raises BrokerUnavailable if it is closed."""
        self._check_open()
        self.wake_waiters()

    def wake_waiters(self) -> None:
        """Wake the waiting threads and the maintenance thread, whether or not the broker is open."""
        self._connection.notify()
        self.node.wake_maintenance()
