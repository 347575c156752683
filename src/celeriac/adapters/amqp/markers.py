"""The markers of a virtual host: durable exchanges without bindings.

Every server knows every exchange, and no policy or limit on queues deletes one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

from celeriac._core.model.ports import Markers
from celeriac.adapters.amqp.client.channel import AmqpChannel
from celeriac.adapters.amqp.client.errors import NOT_FOUND, ChannelRefused
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.declare import SCRATCH_PREFIX


def marker_exchange(token: str) -> str:
    """Return a marker's name. Its start fits the permissions that `celeriac schema` lists, its end those for Celery."""
    return f"{SCRATCH_PREFIX}identity.{token}.celery.pidbox"


class AmqpMarkers(Markers):
    """The markers in the virtual host of a connection."""

    key_prefix = "amqp"
    """The first part of the keys under which a state store keeps the state of a virtual host."""

    def __init__(self, connection: SharedAmqpConnection) -> None:
        self._connection = connection
        self.scope = f"/{connection.address.vhost}"

    def has(self, token: str) -> bool:
        """Return whether the exchange exists. From RabbitMQ 4.2.6 on, asking needs a permission on it."""
        with self._channel() as channel:
            request = methods.exchange_declare_passive(channel.number, marker_exchange(token))
            try:
                channel.call(request, spec.Exchange.DeclareOk)
            except ChannelRefused as exc:
                if exc.code != NOT_FOUND:
                    raise
                return False
        return True

    def add(self, token: str) -> None:
        """Declare the exchange."""
        with self._channel() as channel:
            request = methods.exchange_declare(channel.number, marker_exchange(token), "fanout")
            channel.call(request, spec.Exchange.DeclareOk)

    def remove(self, token: str) -> None:
        """Delete the exchange."""
        with self._channel() as channel:
            channel.call(methods.exchange_delete(channel.number, marker_exchange(token)), spec.Exchange.DeleteOk)

    @contextmanager
    def _channel(self) -> Iterator[AmqpChannel]:
        try:
            with closing(self._connection.open_channel()) as channel:
                yield channel
        finally:
            self._connection.notify()  # deliveries may have been read while waiting
