"""AMQP declarations as plain values, which tests can compare and which encode themselves as frames."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Union

from celeriac.model.entities import Exchange, Queue
from celeriac.wire.amqp import methods
from celeriac.wire.amqp.replies import EXCHANGE_BIND_OK, EXCHANGE_DECLARE_OK, QUEUE_BIND_OK, QUEUE_DECLARE_OK, Kind

_NOTHING: Mapping[str, Any] = {}


class DeclareExchange(NamedTuple):
    """The declaration of an exchange."""

    name: str
    kind: str = "direct"
    durable: bool = True
    auto_delete: bool = False
    arguments: Mapping[str, Any] = _NOTHING

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """Return the encoded method and the kind of its reply."""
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
    """The declaration of a queue. With `passive`, it only checks that the queue exists."""

    name: str
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    arguments: Mapping[str, Any] = _NOTHING
    passive: bool = False

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """Return the encoded method and the kind of its reply."""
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
    """A binding from an exchange to a queue."""

    queue: str
    exchange: str
    key: str
    arguments: Mapping[str, Any] = _NOTHING

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """Return the encoded method and the kind of its reply."""
        made = methods.queue_bind(channel, self.queue, self.exchange, self.key, arguments=self.arguments)
        return made, QUEUE_BIND_OK


class BindExchange(NamedTuple):
    """A binding from the exchange `source` to the exchange `destination`."""

    destination: str
    source: str
    key: str

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """Return the encoded method and the kind of its reply."""
        return methods.exchange_bind(channel, self.destination, self.source, self.key), EXCHANGE_BIND_OK


Declaration = Union[DeclareExchange, DeclareQueue, BindQueue, BindExchange]


def exchange_steps(exchange: Exchange) -> list[Declaration]:
    """Return the declaration of an exchange, or none if it is not to be declared."""
    if not exchange.is_declared:
        return []
    return [DeclareExchange(exchange.name, exchange.type, exchange.durable, exchange.auto_delete, exchange.arguments)]


def queue_steps(queue: Queue) -> list[Declaration]:
    """Return the declarations of a queue, its exchanges and its bindings."""
    bindings = queue.all_bindings
    steps: list[Declaration] = []
    for exchange in {each.name: each for each, _, _ in bindings}.values():
        steps += exchange_steps(exchange)
    steps.append(queue_declaration(queue))
    steps += [BindQueue(queue.name, exchange.name, key, arguments) for exchange, key, arguments in bindings]
    return steps


def queue_declaration(queue: Queue) -> DeclareQueue:
    """Return the declaration of the queue alone."""
    return DeclareQueue(
        queue.name, queue.durable, queue.exclusive, queue.auto_delete, queue.arguments, queue.no_declare
    )


def transit_queue(name: str, ttl_s: float, onward: str, unused_s: float | None = None) -> DeclareQueue:
    """Return the declaration of a queue that forwards unheld messages to the queue `onward` after `ttl_s` seconds.

    With `unused_s`, the server deletes the queue after that many seconds without use.
    """
    arguments: dict[str, object] = {
        "x-message-ttl": max(1, round(ttl_s * 1000)),
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": onward,
        # Other queue types lose messages that expire while the server starts.
        "x-queue-type": "quorum",
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    }
    if unused_s is not None:
        arguments["x-expires"] = round(unused_s * 1000)
    return DeclareQueue(name, arguments=arguments)


def queue_names(steps: Sequence[Declaration]) -> list[str]:
    """Return the names of the queues that `steps` declare."""
    return [step.name for step in steps if isinstance(step, DeclareQueue)]
