"""An exchange whose caller does not wait for the replies, because it is an event loop."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac.adapters.redis.client.transport import Command, pack

_SHORTEST_WAIT_S = 0.001
"""Enough to read the replies that have arrived while the caller was busy."""


class OpenExchange:
    """One request, and the replies that were read so far. `SharedRedisConnection` calls its methods under its lock.

    Args:
        data: The result of `pack`, or empty if the caller does not have it.
        wake: Called if another user of the connection has read the replies, which then make no socket readable.
    """

    def __init__(self, commands: Sequence[Command], data: bytes, timeout_s: float, wake: Callable[[], None]) -> None:
        self.commands = commands
        self.data = data or pack(commands)
        self.timeout_s = timeout_s
        self.wake = wake
        self.began_at = time.monotonic()

        self.is_sent = False
        """Whether a part of the request may have reached the server."""
        self.unwritten = b""
        """The end of the request, if the socket had no room for it."""
        self.descriptor = -1
        self.client_id = 0
        """The server's id for the connection that has carried the request."""
        self.errors_seen = 0
        """The connection's count of error replies before the request."""

        self.replies: list[Any] = []
        self.error: Exception | None = None
        """The failure of the connection, after which no further reply comes."""

    @property
    def is_over(self) -> bool:
        """Whether the connection is free for another request."""
        return not self.is_sent or self.error is not None or len(self.replies) == len(self.commands)

    def write_available(self, conn: RedisConnection) -> None:
        """Write as much as the socket takes at once."""
        self.client_id = conn.client_id
        self.errors_seen = conn.errors_seen
        self.is_sent = True
        try:
            self.descriptor = conn.fileno()
            self.unwritten = conn.write_available(self.data)
        except STORE_ERRORS as exc:
            self.is_sent = isinstance(exc, StoreUnavailable) and exc.maybe_done
            self._fail(exc)
        except BaseException:
            conn.close()  # it is unknown how much was written
            raise

    def read_available(self, conn: RedisConnection) -> None:
        """Read the replies that have arrived."""
        try:
            conn.read_available(self.replies, len(self.commands))
        except STORE_ERRORS as exc:
            self._fail(exc)

    def complete(self, conn: RedisConnection, deadline: float) -> None:
        """Write and read the rest, until the exchange's timeout or the caller's `deadline` (monotonic)."""
        left_s = min(deadline, self.began_at + self.timeout_s) - time.monotonic()
        missing_count = len(self.commands) - len(self.replies)
        try:
            self.replies += conn.exchange(self.unwritten, missing_count, max(left_s, _SHORTEST_WAIT_S))
        except STORE_ERRORS as exc:
            self._fail(exc)
        except BaseException:
            conn.close()
            raise

    def _fail(self, error: Exception) -> None:
        if isinstance(error, StoreUnavailable):
            error.maybe_done = self.is_sent
        self.error = error
