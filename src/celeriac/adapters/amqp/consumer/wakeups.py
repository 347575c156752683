"""The wakeups of a worker node, which waits on the socket to which the server pushes deliveries.

A node that has room for a task and has found none does not poll. It has to call `take` again when a delivery is ready, and
when one of its queues needs a new consumer. Each cause of that reaches it in one of three ways:

- Input from the server makes the descriptor readable, whichever thread reads it: a delivery, a cancelled consumer (the
  queue was deleted, or has moved to another server), and the end of a channel or of the connection.
- Another thread that changes something without such input calls `SharedAmqpConnection.notify`. It does so when it has
  finished checking a delivery (for being a duplicate, for example), has begun to keep one in the process until it is
  due, has reconnected, has found a queue resumed, or has removed the consumers of a queue.
- Before each wait, the node asks for the times that are known (`AmqpWakeups.next_due_at` and `AmqpWakeups.idle_s`): a
  kept delivery becomes due, or a consumer that the server refused may be tried again. This also finds what the node's
  own thread has changed.
"""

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
_IDLE_MAX_S = 5.0
"""How long a listener waits without any sign. It only limits the harm of a missing wakeup."""


class AmqpWakeups(Wakeups):
    """Tells a node when deliveries have arrived or are due.

    Args:
        connection: The connection for consuming.
        due_times: The due times of the delayed messages that the broker object has published.
        check_open: Raises BrokerUnavailable if the broker is closed.
    """

    knows_next_check = True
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
        # `is_waiting` means that a delivery or an event has arrived. `needs_demand` means that a queue has no consumer
        # with room for another message, so that nothing arrives until `take` adds one.
        return push.is_waiting or push.needs_demand(push.wanted) or not self._connection.is_open

    def has_changed(self) -> bool:
        """Return whether `take` should be called even though the descriptor is not readable.

        For a caller that does not listen, this returns True once every `_POLL_S`.
        """
        node = self.node
        if node.is_listening:
            return node.push.is_waiting or node.push.needs_demand(node.queues)
        now = time.monotonic()
        if now - self._polled_at < _POLL_S:
            return False
        self._polled_at = now
        return True

    def idle_s(self) -> float:
        """Return the seconds until `take` may have something to do that causes no wakeup."""
        node = self.node
        # Without the lock, an event that another thread is processing would be neither in its channel nor in the table.
        with node.dispatcher.table.lock:
            # `next_retry_s` sees only future retries, and `has_changed` only due ones. In the opposite order, a retry
            # that becomes due between the two calls would be missed by both.
            retry_s = node.push.next_retry_s()
            if not node.is_listening or self.has_changed():
                return 0.0
        return min(retry_s, _IDLE_MAX_S)

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return the Unix time at which the next delayed message known to the broker object is due, or None."""
        with self.node.dispatcher.table.lock:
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
