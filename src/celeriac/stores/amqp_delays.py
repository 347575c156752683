"""Messages that wait for their time inside the server: Celery's arrangement of queues, which both declare alike.

A delay is a number of seconds of 28 bits. It stands in the routing key, a word per bit, the highest first. Level n is an
exchange and a queue in which everything waits 2**n seconds: a message whose bit is set goes through the queue, else it
passes to the next level at once. Behind level 0 stands one exchange that hands it over.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

from celeriac.model.entities import NAME_BYTES_MAX, Queue
from celeriac.stores.amqp_steps import BindExchange, BindQueue, DeclareExchange, DeclareQueue, Step

LEVELS = 28
DELAY_S_MAX = 2**LEVELS - 1
"""Eight and a half years. What is due later comes to a worker then, which sends it round again."""
PREFIX = "celery_delayed_"
"""Of the names of all its exchanges and queues."""
DELIVERY = "celery_delayed_delivery"
"""The exchange that hands them over."""

_PREFIX_BYTES = 2 * LEVELS
_ANY_DELAY = "*." * LEVELS


def delay_key(queue: str, delay_s: float) -> str:
    """The routing key that brings a message to this queue in so many seconds, fractions dropped."""
    seconds = min(max(int(delay_s), 0), DELAY_S_MAX)
    return ".".join(f"{seconds:0{LEVELS}b}") + "." + _tail(queue)


def entry_of(delay_s: float) -> str:
    """The exchange to publish to: that of the first level at which the message waits. Celery's clients begin at the top, and
    the levels that only pass it on are most of what a delay costs the server."""
    return _level(min(max(int(delay_s), 1), DELAY_S_MAX).bit_length() - 1)


def is_delayed(exchange: str, routing_key: str) -> bool:
    """True if a delivery came through the delays."""
    return exchange == DELIVERY or (exchange != "" and routing_key[1:2] == "." and _bits(routing_key))


def delay_steps(kind: str) -> list[Step]:
    """Makes all levels; `kind` is the type of their queues."""
    steps: list[Step] = []
    for level in range(LEVELS - 1, -1, -1):
        name, stars = _level(level), "*." * (LEVELS - 1 - level)
        steps += [
            DeclareExchange(name, "topic"),
            DeclareQueue(name, arguments=_arguments(level, kind)),
            BindQueue(name, name, f"{stars}1.#"),
        ]
    for level in range(LEVELS - 1, 0, -1):
        steps.append(BindExchange(_level(level - 1), _level(level), "*." * (LEVELS - 1 - level) + "0.#"))
    steps.append(DeclareExchange(DELIVERY, "topic"))
    steps.append(BindExchange(DELIVERY, _level(0), "*." * (LEVELS - 1) + "0.#"))
    return steps


def own_steps(queue: str) -> list[Step]:
    """Lets delayed messages into this queue and no other, whatever exchange it is bound to."""
    # A server that is killed may forget the last binding that it confirmed (3.10: one time in seven), so the last is one that
    # no message matches.
    return [BindQueue(queue, DELIVERY, _ANY_DELAY + _tail(queue)), BindQueue(queue, DELIVERY, "celeriac-spare")]


def shared_steps(queue: Queue) -> list[Step]:
    """What Celery's clients rely on: that what they delay for a queue on a topic exchange finds its way there."""
    steps: list[Step] = []
    for exchange, key, _ in queue.all_bindings:
        if exchange.type == "topic":
            pattern = key if key.startswith("#") else f"#.{key}"
            steps += [BindExchange(exchange.name, DELIVERY, pattern), BindQueue(queue.name, exchange.name, pattern)]
    return steps


def _arguments(level: int, kind: str) -> Mapping[str, Any]:
    arguments: dict[str, Any] = {
        "x-queue-type": kind,
        "x-overflow": "reject-publish",
        "x-message-ttl": 2**level * 1000,
        "x-dead-letter-exchange": _level(level - 1) if level else DELIVERY,
    }
    if kind == "quorum":
        arguments["x-dead-letter-strategy"] = "at-least-once"
    return arguments


def _level(level: int) -> str:
    return f"{PREFIX}{level}"


def _tail(queue: str) -> str:
    """The words behind the bits. A name that would not fit into a key, or that a binding would take for a pattern, is
    said by its digest."""
    if len(queue.encode()) + _PREFIX_BYTES <= NAME_BYTES_MAX and not {"*", "#"} & set(queue.split(".")):
        return queue
    return "celeriac-" + hashlib.sha256(queue.encode()).hexdigest()[:40]


def _bits(routing_key: str) -> bool:
    words = routing_key.split(".", LEVELS)
    return len(words) == LEVELS + 1 and {"0", "1"}.issuperset(words[:LEVELS])
