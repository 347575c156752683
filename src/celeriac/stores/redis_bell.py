"""Pub/sub wakeups for lists beyond the limit on blocking connections.

Celeriac producers publish a list's name when they push to it. Celery producers do not, so these lists are also polled.
"""

from __future__ import annotations

import time
from collections.abc import Collection

from celeriac.stores.redis_errors import ServerError
from celeriac.stores.redis_keys import RedisKeys
from celeriac.stores.redis_line import SharedRedisConnection
from celeriac.stores.redis_link import NOTHING, RedisConnection

_LISTED_S = 30
"""Seconds for which producers keep sending wakeups after the last registration."""
_LIST_EACH_S = 10.0


class RedisWakeupSubscriber:
    """A subscription to the wakeups for a set of lists. Not thread-safe."""

    def __init__(self, shared: SharedRedisConnection, keys: RedisKeys, lists: Collection[str]) -> None:
        self._shared = shared
        self._keys = keys
        self._lists = frozenset(each.encode() for each in lists)
        self._listed_at = 0.0
        self.conn = RedisConnection(shared.address, "celeriac-bell")

    def subscribe(self) -> bool:
        """Register the lists for wakeups and subscribe. Return True if a new connection was opened. Raises
        `StoreFault`.
        """
        now = time.monotonic()
        if not self._listed_at or now - self._listed_at > _LIST_EACH_S:
            listed = self._keys.listed
            for reply in self._shared.run((("SADD", listed, *self._lists), ("EXPIRE", listed, _LISTED_S))):
                if isinstance(reply, ServerError):
                    raise self._shared.conn.translate_error(reply)
            self._listed_at = now
        if self.conn.is_open:
            return False
        self.conn.connect()
        self.conn.send((("SUBSCRIBE", self._keys.wakeup_channel),))
        return True

    def was_notified(self) -> bool:
        """Return whether a wakeup for one of the lists has arrived, without blocking. Raises `StoreUnavailable`."""
        notified = False
        while (reply := self.conn.receive(0.0)) is not NOTHING:
            notified = notified or (isinstance(reply, list) and reply[0] == b"message" and reply[2] in self._lists)
        return notified
