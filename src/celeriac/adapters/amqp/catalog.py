"""The queue catalog, which says which of Celeriac's own queues exist, kept on the server as bindings (docs/design/rabbitmq.md).

Delay, due, front and dead-letter queues are created when a process first needs them, and workers must then keep them
from expiring (`consumer/keep_alive.py`). AMQP cannot list queues, and the server logs each request for a missing one as
an error. So a process that declares such a queue also adds a binding from the exchange `_CATALOG` to the exchange
`_FOUND`, with the queue's name as its key. No policy or limit on queues affects it.

Bindings cannot be listed either. To look a name up, a worker publishes a message with that key, and sees whether it
arrives in a private queue behind `_FOUND`. The message is also addressed to a second private queue, because operators
monitor the number of messages that reach none.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Sequence
from contextlib import closing, suppress

from celeriac.adapters.amqp import delays
from celeriac.adapters.amqp.client.channel import AmqpChannel
from celeriac.adapters.amqp.client.errors import ChannelRefused
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Outgoing
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.frames import GetOk
from celeriac.adapters.amqp.codec.properties import Properties, encode_properties
from celeriac.adapters.amqp.declare import BindExchange, BindQueue, DeclareExchange, Declarer, private_queue
from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreUnavailable

_CATALOG = delays.PREFIX + "catalog"
"""Named like the delay queues, because senders have permissions on those."""
_FOUND = _CATALOG + ".found"
_EXCHANGES = (DeclareExchange(_CATALOG, "direct"), DeclareExchange(_FOUND, "fanout"))
NO_CATALOG_S = 3600.0
"""How long a process does without the catalog after it was refused the permissions or the room for a lookup."""
_UNAVAILABLE_S = 60.0
"""How long `MissingQueueCheck` does without the catalog after a lookup has failed otherwise, as during an alarm."""
_CONFIRM_S = 1.0
"""How long `MissingQueueCheck` waits for the confirm of a lookup. A server with a resource alarm sends none."""


def add_entry(declarer: Declarer, queue: str) -> None:
    """Record that a queue exists. Call it before putting a message there. Idempotent. Raises StoreUnavailable."""
    # A user who may not declare the binding adds no entry. Workers that lack the same permissions cannot look names up
    # either, and then ask the server for every queue.
    with suppress(ChannelRefused, StoreMisconfigured):
        declarer.declare_all([*_EXCHANGES, BindExchange(_FOUND, _CATALOG, queue)])


class QueueCatalog:
    """Looks up and removes entries, on the connection of `publisher`. Not thread-safe. Its methods raise store errors."""

    def __init__(self, publisher: AmqpPublisher) -> None:
        self._publisher = publisher
        self._connection = publisher.connection
        self._declarer = Declarer(publisher.connection)

    def find(self, queues: Sequence[str], confirm_s: float | None = None) -> set[str]:
        """Return those of `queues` that have an entry. After an error, close the connection."""
        token = secrets.token_hex(8)
        # `for_found` receives a lookup only if its key has an entry. `for_all` receives every lookup of this call,
        # because the header BCC adds its name as a second routing key.
        for_found = f"{_FOUND}.{token}"
        for_all = f"{_CATALOG}.{token}"
        private = (for_found, for_all)
        self._declarer.declare_all(
            [
                *_EXCHANGES,
                *map(private_queue, private),
                BindQueue(for_found, _FOUND, ""),
                BindQueue(for_all, _CATALOG, for_all),
            ]
        )

        found: set[str] = set()
        properties = encode_properties(Properties(headers=encode_table({"BCC": [for_all]})))
        with closing(self._connection.open_channel()) as channel:
            # One at a time, because a policy may limit the length of the private queues.
            for queue in queues:
                self._publisher.publish([Outgoing(_CATALOG, queue, properties, queue.encode())], confirm_s)
                found.update(_drain(channel, private)[for_found])
            channel.calls([(methods.queue_delete(channel.number, name), spec.Queue.DeleteOk) for name in private])

        # `_FOUND` is a fanout exchange, so the successful lookups of other workers have arrived too.
        return found.intersection(queues)

    def remove(self, queue: str) -> None:
        """Remove the entry of a queue that has been deleted, unless another process has just declared it again."""
        with closing(self._connection.open_channel()) as channel:
            channel.call(methods.exchange_unbind(channel.number, _FOUND, _CATALOG, queue), spec.Exchange.UnbindOk)
        if not self._declarer.is_missing(queue):
            add_entry(self._declarer, queue)


class MissingQueueCheck:
    """Tells a process that repeatedly counts the messages of queues which of them are still missing. Thread-safe.

    A queue that was missing and still has no entry in the catalog need not be requested from the server again.

    This object has a connection of its own, opened at the first lookup. A lookup publishes a message, and a resource
    alarm on the server blocks every connection that publishes.
    """

    def __init__(self, address: AmqpAddress) -> None:
        self._connection = SharedAmqpConnection(address, "celeriac-catalog")
        self._catalog = QueueCatalog(AmqpPublisher(self._connection))
        self._lock = threading.Lock()
        self._retry_at = 0.0
        """The monotonic time before which the catalog is not tried again."""

    def still_missing(self, queues: set[str]) -> set[str]:
        """Return those of `queues` that have no entry. Raises no store error.

        If the catalog cannot be read, the result is empty, so that the caller asks the server for all of them.
        """
        with self._lock:
            if not queues or time.monotonic() < self._retry_at:
                return set()

            try:
                return queues - self._catalog.find(sorted(queues), _CONFIRM_S)
            except STORE_ERRORS as exc:
                self._connection.close()
                pause_s = _UNAVAILABLE_S if isinstance(exc, StoreUnavailable) else NO_CATALOG_S
                self._retry_at = time.monotonic() + pause_s
                return set()

    def close(self) -> None:
        """Close the connection; the next lookup reopens it. Idempotent."""
        self._connection.close()


def _drain(channel: AmqpChannel, queues: Sequence[str]) -> dict[str, list[str]]:
    """Remove the messages of private queues, and return their texts by queue."""
    texts: dict[str, list[str]] = {queue: [] for queue in queues}
    while queues:
        # A queue usually has one message at most, so two requests show in one round trip that it is empty.
        asked = [*queues, *queues]
        requests = [(methods.basic_get(channel.number, queue, no_ack=True), spec.Basic.GetOk) for queue in asked]

        emptied: set[str] = set()
        for queue, reply in zip(asked, channel.calls(requests), strict=True):
            if isinstance(reply, GetOk):
                texts[queue].append(reply.body.decode(errors="replace"))
            else:
                emptied.add(queue)
        queues = [queue for queue in queues if queue not in emptied]
    return texts
