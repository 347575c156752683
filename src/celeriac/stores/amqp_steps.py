"""What is declared on an AMQP server, as values: tests compare them, and one place makes frames of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Union

from celeriac.model.entities import Exchange, Queue
from celeriac.wire.amqp import methods
from celeriac.wire.amqp.replies import EXCHANGE_BIND_OK, EXCHANGE_DECLARE_OK, QUEUE_BIND_OK, QUEUE_DECLARE_OK, Kind

_NOTHING: Mapping[str, Any] = {}


class DeclareExchange(NamedTuple):
    """An exchange is to be there."""

    name: str
    kind: str = "direct"
    durable: bool = True
    auto_delete: bool = False
    arguments: Mapping[str, Any] = _NOTHING

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """The method, and what answers it."""
        made = methods.exchange_declare(
            channel,
            self.name,
            self.kind,
            durable=self.durable,
            auto_delete=self.auto_delete,
            arguments=self.arguments,
        )
        return made, EXCHANGE_DECLARE_OK


class DeclareQueue(NamedTuple):
    """A queue is to be there; with `passive` it must be."""

    name: str
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    arguments: Mapping[str, Any] = _NOTHING
    passive: bool = False

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """The method, and what answers it."""
        if self.passive:
            return methods.queue_inspect(channel, self.name), QUEUE_DECLARE_OK
        made = methods.queue_declare(
            channel,
            self.name,
            durable=self.durable,
            exclusive=self.exclusive,
            auto_delete=self.auto_delete,
            arguments=self.arguments,
        )
        return made, QUEUE_DECLARE_OK


class BindQueue(NamedTuple):
    """What an exchange has for this key goes into the queue, too."""

    queue: str
    exchange: str
    key: str
    arguments: Mapping[str, Any] = _NOTHING

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """The method, and what answers it."""
        made = methods.queue_bind(channel, self.queue, self.exchange, self.key, arguments=self.arguments)
        return made, QUEUE_BIND_OK


class BindExchange(NamedTuple):
    """What `source` has for this key goes to `destination`, too."""

    destination: str
    source: str
    key: str

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """The method, and what answers it."""
        return methods.exchange_bind(channel, self.destination, self.source, self.key), EXCHANGE_BIND_OK


Step = Union[DeclareExchange, DeclareQueue, BindQueue, BindExchange]


def exchange_steps(exchange: Exchange) -> list[Step]:
    """Makes the exchange, if it is one to be made."""
    if not exchange.is_declared:
        return []
    return [DeclareExchange(exchange.name, exchange.type, exchange.durable, exchange.auto_delete, exchange.arguments)]


def queue_steps(queue: Queue) -> list[Step]:
    """Makes the queue, the exchanges it is bound to, and the bindings."""
    bindings = queue.all_bindings
    steps: list[Step] = []
    for exchange in {each.name: each for each, _, _ in bindings}.values():
        steps += exchange_steps(exchange)
    steps.append(declared(queue))
    steps += [BindQueue(queue.name, exchange.name, key, arguments) for exchange, key, arguments in bindings]
    return steps


def declared(queue: Queue) -> DeclareQueue:
    """Makes the queue alone."""
    return DeclareQueue(
        queue.name, queue.durable, queue.exclusive, queue.auto_delete, queue.arguments, queue.no_declare
    )


def passing_queue(name: str, ttl_s: float, onward: str, unused_s: float | None = None) -> DeclareQueue:
    """Makes a queue that hands to the queue `onward` what nobody holds when its time is over; it is deleted after `unused_s`."""
    arguments: dict[str, object] = {
        "x-message-ttl": max(1, round(ttl_s * 1000)),
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": onward,
        # Other kinds lose what expires while the server starts.
        "x-queue-type": "quorum",
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    }
    if unused_s is not None:
        arguments["x-expires"] = round(unused_s * 1000)
    return DeclareQueue(name, arguments=arguments)


def names_of(steps: Sequence[Step]) -> list[str]:
    """The queues that these steps declare."""
    return [step.name for step in steps if isinstance(step, DeclareQueue)]
