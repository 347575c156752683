"""Locks that last as long as a connection. Each is an exclusive queue, which the server deletes with its connection.

They are on the publishing connection, so a client that has lost its locks cannot publish without reconnecting. A holder
has one further queue, whose name is its id, and which shows others that its connection still exists.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager
from math import inf

from celeriac._core.model.ports import ConnectionLocks
from celeriac.adapters.amqp.browse import LOCK_PREFIX
from celeriac.adapters.amqp.client.channel import AmqpChannel
from celeriac.adapters.amqp.client.errors import NOT_FOUND, RESOURCE_LOCKED, ChannelRefused
from celeriac.adapters.amqp.client.publisher import AmqpPublisher
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.declare import Declarer
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable

_PREFIX = f"{LOCK_PREFIX}held."
"""It begins like the locks of listings, so that the same permission covers both."""
_HEARTBEATS_TO_NOTICE = 3.5
"""The server closes a connection after two checks without data, which is up to three intervals. The rest is a margin."""


class AmqpConnectionLocks(ConnectionLocks):
    """The locks of one broker object."""

    def __init__(self, publisher: AmqpPublisher) -> None:
        self._publisher = publisher
        self._connection = publisher.connection
        self._declarer = Declarer(publisher.connection)
        self._nonce = secrets.token_hex(8)
        self._fitted: set[str] = set()
        """The queues for which the server has had room, so that it is not asked again."""

    def release_delay_s(self) -> float:
        """See `ConnectionLocks.release_delay_s`."""
        return _HEARTBEATS_TO_NOTICE * self._connection.heartbeat_s or inf

    def holder_id(self) -> str:
        """See `ConnectionLocks.holder_id`."""
        with self._channel() as channel:
            holder_id = f"{self._nonce}.{channel.epoch}"
            self._declare(channel, holder_id)
        return holder_id

    def is_connected(self, holder_id: str) -> bool:
        """See `ConnectionLocks.is_connected`."""
        try:
            with self._channel() as channel:
                channel.queue_counts([_PREFIX + holder_id])
        except ChannelRefused as refused:
            if refused.code not in (NOT_FOUND, RESOURCE_LOCKED):
                raise
            return refused.code == RESOURCE_LOCKED
        return True

    def acquire(self, name: str) -> bool:
        """See `ConnectionLocks.acquire`. The server is asked each time, because a policy may delete an unused queue."""
        try:
            with self._channel() as channel:
                self._declare(channel, name)
        except ChannelRefused as refused:
            if refused.code != RESOURCE_LOCKED:
                raise
            return False
        return True

    def release(self, name: str) -> None:
        """See `ConnectionLocks.release`."""
        try:
            with self._channel() as channel:
                channel.call(methods.queue_delete(channel.number, _PREFIX + name), spec.Queue.DeleteOk)
        except ChannelRefused as refused:
            if refused.code != RESOURCE_LOCKED:
                raise

    def _declare(self, channel: AmqpChannel, name: str) -> None:
        queue = _PREFIX + name
        if queue not in self._fitted:
            self._declarer.check_room_for_optional(queue)
            self._fitted.add(queue)
        channel.call(methods.queue_declare(channel.number, queue, durable=False, exclusive=True), spec.Queue.DeclareOk)

    @contextmanager
    def _channel(self) -> Iterator[AmqpChannel]:
        """Yield a temporary channel, and raise StoreRejected for an error that would not keep a message from being sent."""
        if self._connection.is_blocked:
            self._publisher.probe()  # it raises if the alarm lasts, during which the server reads no request

        with closing(self._connection.open_channel()) as channel:
            try:
                yield channel
            except StoreMisconfigured as exc:
                raise StoreRejected(str(exc)) from exc
            except StoreUnavailable as exc:
                if not self._connection.is_open or self._connection.is_blocked:
                    raise
                # A cluster creates no queue while one of its servers is silent, but it may take messages.
                raise StoreRejected(str(exc)) from exc
