"""Rejected messages, for the dead-letter exchange that the user has set up for a queue.

A task can reject its message. If the queue has a dead-letter exchange, from a queue argument or from a policy on the
server, the server then forwards the message to that exchange. But it does so only for a delivery from the task queue
itself. The node may instead hold a copy from one of Celeriac's own queues, a hold queue or a front queue. The node
publishes such a message as the server would.

This is separate from Celeriac's own dead letters, which are kept in the queue ``<queue>.dead``.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from datetime import datetime, timezone
from typing import Any

from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.model.message import Routing
from celeriac.adapters.amqp.client.errors import ChannelRefused
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Nacked, Outgoing
from celeriac.adapters.amqp.consumer.unacked import UnackedDelivery
from celeriac.adapters.amqp.dead_letters import dead_queue
from celeriac.adapters.amqp.declare import DeadLetterExchange, server_version
from celeriac.adapters.amqp.messages.deaths import REJECTED, deaths_in, was_rejected
from celeriac.adapters.amqp.messages.headers import json_to_table
from celeriac.adapters.amqp.messages.tasks import rejected_properties
from celeriac.adapters.base.errors import StoreMisconfigured

log = logging.getLogger("celeriac.amqp")

_OWN_COUNTS_VERSION = (4, 0)
"""The first RabbitMQ version that ignores an `x-death` from a publisher."""
_NOT_FORWARDED = "rejected message %s of queue %s has not reached the dead-letter exchange %r, and is a dead letter: %s"


def exchange_of_policy(options: Mapping[str, Any]) -> DeadLetterExchange | None:
    """Return the dead-letter exchange that the transport options name. Raises StoreMisconfigured.

    AMQP does not show a policy, so the user has to repeat its exchange in these options.
    """
    name = options.get("amqp_dead_letter_exchange")
    routing_key = options.get("amqp_dead_letter_routing_key")
    if name is None and routing_key is None:
        return None
    if not isinstance(name, str) or not isinstance(routing_key, (str, type(None))):
        raise StoreMisconfigured(
            f"amqp_dead_letter_exchange={name!r}, amqp_dead_letter_routing_key={routing_key!r}: give the name of the "
            "exchange in the queues' policy, and its routing key if it has one"
        )
    return DeadLetterExchange(name, routing_key)


class Rejections:
    """The forwarding of messages that their tasks have rejected. Thread-safe.

    Args:
        publisher: Publishes the messages that the server cannot forward.
        of_policy: The exchange of the queues whose arguments name none.
    """

    def __init__(self, publisher: AmqpPublisher, of_policy: DeadLetterExchange | None) -> None:
        self._publisher = publisher
        self._of_policy = of_policy

    def needs_dead_letter(self, unacked: UnackedDelivery) -> bool:
        """Return whether a rejected message is also stored as a dead letter. Call it after `forward`.

        The server drops a message that the dead-letter exchange cannot route, so a message is stored at its first
        rejection. A message that was rejected in this queue before has come back through the exchange, which proves
        that the route works. It is not stored again, or a retry loop would leave a dead letter in every round.
        """
        if not (unacked.is_in_task_queue or unacked.is_forwarded):
            return True  # neither the server nor `forward` sends it to an exchange
        queue = unacked.consumer.feed.task_queue
        if self._exchange(unacked) == DeadLetterExchange("", dead_queue(queue)):
            return False  # the exchange itself leads to Celeriac's dead-letter queue
        try:
            return not was_rejected(deaths_in(json_to_table(unacked.message.headers)), queue)
        except (DecodeError, EncodeError):
            return True

    def forward(self, unacked: UnackedDelivery) -> None:
        """Publish a rejected message to its dead-letter exchange, unless the server will. Raises StoreUnavailable."""
        exchange = self._exchange(unacked)
        if exchange is None or unacked.is_in_task_queue or unacked.is_forwarded:
            return

        connection = self._publisher.connection
        connection.open()
        # Whether the server continues the counts in the header `x-death` if a publisher has set it.
        server_counts_on = server_version(connection.server) < _OWN_COUNTS_VERSION

        try:
            copy = _rejected_copy(unacked, exchange, server_counts_on=server_counts_on)
            self._publisher.publish([copy], plain_forms=[unacked.message], purpose="rejection")
        except (ChannelRefused, Nacked, StoreMisconfigured, DecodeError, EncodeError) as exc:
            queue = unacked.consumer.feed.task_queue
            extra = {"action": "amqp_not_dead_lettered", "queue": queue}
            log.warning(_NOT_FORWARDED, unacked.message.id, queue, exchange.name, exc, extra=extra)
        else:
            unacked.is_forwarded = True

    def _exchange(self, unacked: UnackedDelivery) -> DeadLetterExchange | None:
        return unacked.consumer.feed.dead_letter_exchange or self._of_policy


def _rejected_copy(unacked: UnackedDelivery, exchange: DeadLetterExchange, *, server_counts_on: bool) -> Outgoing:
    queue = unacked.consumer.feed.task_queue
    routing = unacked.message.routing or Routing("", queue)
    death = {
        "count": 1,
        "reason": REJECTED,
        "queue": queue,
        "time": datetime.now(timezone.utc).replace(microsecond=0),
        "exchange": routing.exchange,
        "routing-keys": [routing.routing_key],
    }

    properties = rejected_properties(unacked.header, death, server_counts_on=server_counts_on)
    routing_key = routing.routing_key if exchange.routing_key is None else exchange.routing_key
    return Outgoing(exchange.name, routing_key, properties, unacked.message.body)
