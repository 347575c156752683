"""The lock under which threads declare queues, which bounds how long a caller waits for declarations."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from celeriac.adapters.amqp.client.errors import connection_error
from celeriac.adapters.amqp.client.heartbeat import BATCH_TIMEOUT_FACTOR
from celeriac.adapters.amqp.client.locks import TimedLock
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.base.errors import StoreUnavailable


class DeclarationLock:
    """A context manager for declarations that a call needs. A slow server gets its time as long as it keeps replying.

    The server takes a minute to create a quorum queue while a node is silent. So that threads do not each wait for that
    in turn, entering raises StoreUnavailable if the holder has failed meanwhile. Declarations are idempotent, so the
    next caller continues where that one gave up.
    """

    def __init__(self, connection: SharedAmqpConnection) -> None:
        self._connection = connection
        self._lock = TimedLock()
        self._failures = 0
        self._last_failure = ""

    def __enter__(self) -> None:
        connection = self._connection
        failures = self._failures
        self._lock.begin(connection.peer, BATCH_TIMEOUT_FACTOR * connection.timeouts.reply_timeout_s(time.monotonic()))
        if self._failures != failures:
            self._lock.end()
            raise connection_error(f"a declaration of another thread failed: {self._last_failure}", maybe_done=False)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, StoreUnavailable):
            self._last_failure = str(error)
            self._failures += 1
        self._lock.end()

    @contextmanager
    def briefly(self) -> Iterator[None]:
        """Hold the lock for declarations that a call can do without. Raises StoreUnavailable.

        Acquiring the lock and all replies share one timeout. Its expiry does not fail the other threads.
        """
        connection = self._connection
        now = time.monotonic()
        timeout_s = connection.timeouts.reply_timeout_s(now)
        outer_deadline = connection.caller.deadline
        self._lock.begin(connection.peer, timeout_s)
        try:
            connection.caller.deadline = min(outer_deadline, now + timeout_s)
            yield
        finally:
            connection.caller.deadline = outer_deadline
            self._lock.end()
