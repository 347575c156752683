"""The lock under which threads declare queues, which bounds how long a caller waits for declarations."""

from __future__ import annotations

import time

from celeriac.adapters.amqp.client.locks import WriteLock
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection


class DeclarationLock:
    """A context manager with one deadline for acquiring the lock and for all replies awaited under it.

    The server takes a minute to create a quorum queue while a node is silent. Declarations are idempotent, so the next
    caller continues where this one gave up. Entering raises StoreUnavailable at the deadline.
    """

    def __init__(self, connection: SharedAmqpConnection) -> None:
        self._connection = connection
        self._lock = WriteLock()
        self._outer_deadline = float("inf")
        """The deadline of another such lock that the owning thread holds."""

    def __enter__(self) -> None:
        connection = self._connection
        now = time.monotonic()
        timeout_s = connection.timeouts.declaration_timeout_s(now)
        self._lock.begin(connection.peer, timeout_s)
        self._outer_deadline = connection.caller.deadline
        connection.caller.deadline = min(self._outer_deadline, now + timeout_s)

    def __exit__(self, *_: object) -> None:
        self._connection.caller.deadline = self._outer_deadline
        self._lock.end()
