"""Celery's delay queues, which its clients rely on workers to declare.

A delay is a 28-bit number of seconds, encoded in the routing key as one segment per bit, highest first. Level n
consists of an exchange and a queue with a time to live of 2**n seconds. A message whose bit n is set goes through that
queue; otherwise it passes straight to the next level. After level 0, a final exchange delivers it to the task queue.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

from celeriac._core.model.stores.entities import NAME_BYTES_MAX, Queue
from celeriac.adapters.amqp.declare import BindExchange, BindQueue, Declaration, DeclareExchange, DeclareQueue

LEVELS = 28
DELAY_S_MAX = 2**LEVELS - 1
"""The longest delay, about 8.5 years. A message due later reaches a worker then, which delays it again."""
PREFIX = "celery_delayed_"
"""The name prefix of all delay exchanges and queues, including Celeriac's own."""
QUEUES = tuple(f"{PREFIX}{level}" for level in reversed(range(LEVELS)))
"""The names of the delay queues, in the order in which they are declared."""
DELIVERY = "celery_delayed_delivery"
"""The final exchange, which routes due messages to their task queues."""

_PREFIX_BYTES = 2 * LEVELS
_ANY_DELAY = "*." * LEVELS


def with_delay(routing_key: str, delay_s: float) -> str:
    """Return the routing key of a delayed message with another delay, which is rounded down to whole seconds.

    The key has the seconds as 28 binary digits, and then the sender's key: ``0.0.[...].0.1.0.1.0.mail`` for 10 seconds.
    """
    seconds = min(max(int(delay_s), 0), DELAY_S_MAX)
    return ".".join(f"{seconds:0{LEVELS}b}") + "." + routing_key[_PREFIX_BYTES:]


def key_before_delay(routing_key: str, queue: str) -> str | None:
    """Return the routing key of a delayed message without the digits of its delay.

    That is the key with which a Celery client has sent the message. Returns None if the rest of the key only names
    `queue`.
    """
    key = routing_key[_PREFIX_BYTES:]
    return None if key == _key_suffix(queue) else key


def entry_exchange(delay_s: float) -> str:
    """Return the exchange to publish to: that of the first level at which the message waits.

    Celery's clients publish to the top level. But passing a message through the levels at which it does not wait causes
    most of the server's load for a delay, so the leading ones are skipped here.
    """
    return _level(min(max(int(delay_s), 1), DELAY_S_MAX).bit_length() - 1)


def level_declarations(kind: str) -> list[Declaration]:
    """Return the declarations of all levels, with queues of type `kind`."""
    declarations: list[Declaration] = []
    for level in range(LEVELS - 1, -1, -1):
        name = _level(level)
        stars = "*." * (LEVELS - 1 - level)
        declarations += [
            DeclareExchange(name, "topic"),
            DeclareQueue(name, arguments=queue_arguments(level, kind, _level(level - 1) if level else DELIVERY)),
            BindQueue(name, name, f"{stars}1.#"),
        ]

    # A message with 0 as the digit of a level skips the queue of that level.
    for level in range(LEVELS - 1, 0, -1):
        declarations.append(BindExchange(_level(level - 1), _level(level), "*." * (LEVELS - 1 - level) + "0.#"))

    declarations.append(DeclareExchange(DELIVERY, "topic"))
    declarations.append(BindExchange(DELIVERY, _level(0), "*." * (LEVELS - 1) + "0.#"))
    return declarations


def queue_bindings(queue: str) -> list[Declaration]:
    """Return the bindings that route delayed messages to `queue` alone, independently of its other bindings."""
    # A killed server may forget the last binding that it confirmed (one time in seven on 3.10), so the last one is a
    # dummy that matches no message.
    return [
        BindQueue(queue, DELIVERY, _ANY_DELAY + _key_suffix(queue)),
        BindQueue(queue, DELIVERY, "celeriac-placeholder"),
    ]


def celery_bindings(queue: Queue) -> list[Declaration]:
    """Return the bindings that Celery's clients need to delay messages for a queue on a topic exchange."""
    declarations: list[Declaration] = []
    for exchange, key, _ in queue.all_bindings:
        if exchange.type == "topic":
            pattern = key if key.startswith("#") else f"#.{key}"
            declarations += [
                BindExchange(exchange.name, DELIVERY, pattern),
                BindQueue(queue.name, exchange.name, pattern),
            ]
    return declarations


def queue_arguments(level: int, kind: str, onward: str) -> Mapping[str, Any]:
    """Return the arguments of a queue that passes each message to the exchange `onward` after 2**level seconds."""
    arguments: dict[str, Any] = {
        "x-queue-type": kind,
        "x-overflow": "reject-publish",
        "x-message-ttl": 2**level * 1000,
        "x-dead-letter-exchange": onward,
    }
    if kind == "quorum":
        arguments["x-dead-letter-strategy"] = "at-least-once"
    return arguments


def _level(level: int) -> str:
    return f"{PREFIX}{level}"


def _key_suffix(queue: str) -> str:
    """Return the part of the routing key after the bits: the queue name, or its digest if too long or wildcard-like."""
    if len(queue.encode()) + _PREFIX_BYTES <= NAME_BYTES_MAX and not {"*", "#"} & set(queue.split(".")):
        return queue
    return "celeriac-" + hashlib.sha256(queue.encode()).hexdigest()[:40]
