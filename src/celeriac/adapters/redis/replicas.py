"""The wait for replicas after a claim or a commit, under ``publish_replicas``.

A master that is cut off goes on serving for some seconds, and its successor knows nothing of that. Without the wait, all
tasks of those seconds would run again as if for the first time.
"""

from __future__ import annotations

from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac.adapters.redis.client.errors import connection_error
from celeriac.adapters.redis.client.shared import SharedRedisConnection

_WAIT_SHARE = 0.8
"""The part of the timeout for which the server waits. The rest is for its reply."""


def await_replicas(conn: RedisConnection | SharedRedisConnection, replicas: int, timeout_s: float) -> None:
    """Wait until so many replicas have all that was written on this connection.

    Raises:
        StoreUnavailable: Too few have confirmed it in time. `maybe_done` is set.
    """
    try:
        confirmed = conn.call("WAIT", replicas, max(1, int(timeout_s * _WAIT_SHARE * 1000)), timeout_s=timeout_s)
    except StoreUnavailable as exc:
        exc.maybe_done = True
        raise
    if confirmed < replicas:
        raise connection_error(
            f"only {confirmed} of {replicas} Redis replicas (publish_replicas) confirmed a claim or a commit in time",
            maybe_done=True,
        )
