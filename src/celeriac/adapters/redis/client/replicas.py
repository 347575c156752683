"""The wait for replicas, under ``publish_replicas``.

A master that is cut off goes on serving for some seconds, and its successor knows nothing of that. A write that someone
relies on is therefore followed by WAIT, and counts as done only if enough replicas have confirmed it. Callers ask for
that with `SharedRedisConnection.write`.

WAIT covers only the writes of its own connection. A request that repeats an unconfirmed write often changes nothing,
and may come from another connection, so a WAIT after it would prove nothing. Each WAIT therefore follows a small write
of its own (`_TOUCH`). Replicas apply writes in order, so a replica that confirms this write also has everything that
the request has read or written.

A WAIT occupies its connection and its thread, which may also have to renew leases. It is therefore short in relation to
a lease. After one has failed, the connection refuses further writes without sending them: at once during a short pause,
and after that if another WAIT fails. While a replica is absent, only the first write of each connection therefore has
an unknown outcome, and the later ones have certainly not been made. The exception is
`SharedRedisConnection.write_best_effort`, whose caller would not repeat a refused write.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.base.records import key_prefix
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac.adapters.redis.client.errors import ServerError, connection_error, translate_error
from celeriac.adapters.redis.client.transport import Command

_REPLY_S = 0.4
"""The part of a request's timeout that is left for the reply to a WAIT, which the server may end 0.1 s late."""
_SLOWEST_BYTES_PER_S = 10_000_000
"""The wait after a large request grows by its transfer time at this speed."""
_PAUSE_S = 0.5
"""For how long writes are refused at once after a failed wait, so that the other requests have their turn."""
_TOUCH = "redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], '') redis.call('DEL', KEYS[1])"
"""A script that is always replicated and leaves nothing behind. Its first command makes it run even at maxmemory."""

Run = Callable[[Sequence[Command], float], list[Any]]
"""Sends commands on the connection within a timeout, and returns their replies. It raises rather than reconnect."""


class ReplicaWait:
    """The waits of one connection. Not thread-safe."""

    def __init__(self, conn: RedisConnection) -> None:
        self._conn = conn
        self._address = conn.address
        self._touch = ("EVAL", _TOUCH, 1, f"{key_prefix(conn.address.prefix)}celeriac:1:nothing")
        self._failure = ""
        """Why the last wait has failed, or an empty string if it has succeeded."""
        self._failed_at = 0.0

    @property
    def has_failed(self) -> bool:
        """Whether the last wait has failed."""
        return bool(self._failure)

    def commands(self, timeout_s: float, size_bytes: int = 0) -> list[Command]:
        """Return the commands of a wait, for a request with this timeout and size. Pass their replies to `check`."""
        wait_s = self._address.replica_wait_s + size_bytes / _SLOWEST_BYTES_PER_S
        reply_s = min(_REPLY_S, timeout_s / 2)
        wait_ms = int(1000 * min(wait_s, timeout_s - reply_s))
        return [self._touch, ("WAIT", self._address.replicas, max(1, wait_ms))]  # 0 would wait forever

    def check(self, replies: list[Any]) -> None:
        """Record the outcome of a wait.

        Raises:
            StoreUnavailable: Too few replicas have confirmed it. `maybe_done` is set.
            StoreMisconfigured: The server does not allow the wait.
        """
        for reply in replies:
            if type(reply) is ServerError:
                error = translate_error(reply, self._conn.where)
                if isinstance(error, StoreUnavailable):
                    error.maybe_done = True
                else:
                    # The write has been made, but the caller may take this error for a refusal and repeat it. Noting
                    # the failure keeps such repetitions from being sent.
                    self._note_failure(str(error))
                raise error

        confirmed = replies[-1]
        if confirmed >= self._address.replicas:
            self._failure = ""
            return

        self._note_failure(
            f"only {confirmed} of {self._address.replicas} Redis replicas (publish_replicas) "
            f"confirmed the writes to {self._conn.where} in time"
        )
        raise self._error(maybe_done=True)

    def _error(self, *, maybe_done: bool) -> StoreUnavailable:
        error = connection_error(self._failure, maybe_done=maybe_done)
        error.lacks_replicas = True
        return error

    def _note_failure(self, reason: str) -> None:
        self._failure = reason
        self._failed_at = time.monotonic()

    def wait(self, run: Run, timeout_s: float) -> None:
        """Wait, in a request of its own, until the replicas have all that the master has now. Raises like `check`."""
        try:
            replies = run(self.commands(timeout_s), timeout_s)
        except StoreUnavailable as exc:
            exc.maybe_done = True  # the write has been made, even if this request was not sent
            raise
        self.check(replies)

    def check_recovered(self, run: Run, timeout_s: float) -> None:
        """After a failed wait, raise `StoreUnavailable` unless the replicas are back. `maybe_done` is not set."""
        is_pausing = time.monotonic() < self._failed_at + _PAUSE_S
        lacks_time = timeout_s < min(_REPLY_S, self._address.timeout_s / 2)  # a timeout would cost the connection
        if is_pausing or lacks_time:
            raise self._error(maybe_done=False)

        try:
            self.wait(run, timeout_s)
        except StoreUnavailable as exc:
            exc.maybe_done = False
            raise
