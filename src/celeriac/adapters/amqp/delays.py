"""Server-side delayed delivery, routed by headers, because a policy can replace the routing key (docs/design/rabbitmq.md).

A delay is a number of seconds, with one header for each bit that is set. Level n consists of a queue with a time to live
of 2**n seconds and an exchange. The exchange puts a message with the header of bit n into that queue, and passes any
other to its alternate exchange, the next level. All task queues share the levels.

A level's queue keeps each expired message until the next queue has confirmed it, and forwards nothing more once 32 are
unconfirmed. If the levels led directly to the task queues, one task queue that is full, or on a lost server, would
therefore stop the delayed tasks of all queues. So after level 0, a further header selects the task queue's own due
queue, which forwards at once and keeps what is refused. Only that queue's tasks then wait.

    ENTRY -> levels -> DUE -> due queue -> DELIVERY -> task queue

Either of the last two queues may have been deleted, so the exchanges before them have alternates too. Without a due
queue, a message goes straight to `DELIVERY`. Without a task queue, it goes through `UNROUTED` to the parked queue,
where workers report it, and send it on when its queue exists again (`celeriac.adapters.amqp.admin`).

The server does not report when delayed messages are due, so `DueTimes` tracks those that this process published.
"""

from __future__ import annotations

import threading
import time
from bisect import insort
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from celeriac.adapters.amqp import celery_delays
from celeriac.adapters.amqp.celery_delays import DELAY_S_MAX, LEVELS
from celeriac.adapters.amqp.client.publisher import Outgoing
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.properties import decode_properties, encode_properties
from celeriac.adapters.amqp.declare import (
    BindQueue,
    Declaration,
    DeclareExchange,
    DeclareQueue,
    KnownQueue,
    prefixed_name,
    transit_queue,
)
from celeriac.adapters.amqp.header_limit import CONTENT_HEAD

PREFIX = celery_delays.PREFIX + "celeriac_"
"""Begins like Celery's names, so that the same permissions and policies apply."""
QUEUES = tuple(f"{PREFIX}{level}" for level in range(LEVELS))
"""The name of each level's queue and exchange."""
TIERS = (range(8), range(8, 18), range(18, LEVELS))
"""The levels that are declared together, when a delay first needs them: up to four minutes, three days, and beyond."""
ENTRY = PREFIX + "entry"
"""The exchange to publish to. It has no alternate, so the server returns a message whose first queue was deleted."""
DUE = PREFIX + "due"
"""The exchange that routes messages from the levels to their due queues."""
DELIVERY = PREFIX + "delivery"
"""The final exchange, whose routing keys are the names of the task queues. It cannot route by headers as the others do,
because a Celery worker sends a retry to the exchange and the key that it has received, perhaps without the headers.
"""
UNROUTED = PREFIX + "unrouted"
"""The exchange for the due messages of a task queue that has been deleted."""

_ROUND_UP_S = 0.05
"""A delay that is at most this much short of a whole second is rounded up. A countdown has always begun by the time that
it is published. Rounded down, it would wait for most of a second in one worker, which may be full when it is due.
"""

_HEADER_PREFIX = "x-celeriac-delay-"
_FIRST_LEVEL_HEADER = _HEADER_PREFIX + "first"
QUEUE_HEADER = _HEADER_PREFIX + "queue"
_LENGTH_BYTES = 4
_TEMPORARY_UNUSED_S = 86400.0
"""When the due queue of a temporary task queue is deleted. Each worker may have one, under a name of its own."""


def first_level(delay_s: float) -> int:
    """Return the highest level at which a message waits."""
    return _whole_seconds(delay_s).bit_length() - 1


def delayed(queue: str, delay_s: float, properties: bytes, body: bytes) -> Outgoing:
    """Address an encoded message so that it reaches `queue` after the whole seconds of `delay_s`, and at least one."""
    seconds = _whole_seconds(delay_s)
    highest_level = first_level(delay_s)
    # The message enters the queue of its highest level straight from `ENTRY`, so that bit needs no header of its own.
    # For 10 seconds (8 + 2), the headers are ``x-celeriac-delay-first: 3`` and ``x-celeriac-delay-1: 1``.
    bits = {_bit_header(level): "1" for level in range(highest_level) if seconds & 2**level}
    headers = {**bits, _FIRST_LEVEL_HEADER: str(highest_level), QUEUE_HEADER: queue}
    return Outgoing(ENTRY, queue, _replace_delay_headers(properties, headers), body)


def tier_declarations(levels: range, kind: str) -> list[Declaration]:
    """Return the declarations of one of `TIERS`, with queues of type `kind`. They need those of the lower tiers."""
    declarations: list[Declaration] = [
        DeclareExchange(DELIVERY, "direct", arguments={"alternate-exchange": UNROUTED}),
        DeclareExchange(DUE, "headers", arguments={"alternate-exchange": DELIVERY}),
        DeclareExchange(ENTRY, "headers"),
    ]

    for level in levels:
        name = QUEUES[level]
        onward = QUEUES[level - 1] if level else DUE
        declarations += [
            DeclareExchange(name, "headers", arguments={"alternate-exchange": onward}),
            DeclareQueue(name, arguments=celery_delays.queue_arguments(level, kind, onward)),
            _binding(name, name, _bit_header(level), "1"),
            _binding(name, ENTRY, _FIRST_LEVEL_HEADER, str(level)),
        ]
    return declarations


def due_queue(queue: str) -> str:
    """Return the name of the due queue of the task queue `queue`."""
    return prefixed_name(f"{DUE}.", queue)


def due_declarations(queue: KnownQueue) -> list[Declaration]:
    """Return the declarations of a task queue's due queue."""
    name = due_queue(queue.name)
    unused_s = _TEMPORARY_UNUSED_S if queue.needs_consumer else None
    return [
        transit_queue(name, ttl_s=0, onward=queue.name, unused_s=unused_s, exchange=DELIVERY),
        _binding(name, DUE, QUEUE_HEADER, queue.name),
    ]


def delivery_binding(queue: str) -> BindQueue:
    """Return the binding that routes delayed messages to `queue` alone, independently of its other bindings."""
    return BindQueue(queue, DELIVERY, queue)


def unrouted_declarations(queue: str) -> list[Declaration]:
    """Return the declarations that let `queue` receive the due messages of all deleted task queues."""
    return [DeclareExchange(UNROUTED, "headers"), _binding(queue, UNROUTED, QUEUE_HEADER, None)]


def _binding(queue: str, exchange: str, header: str, value: str | None) -> BindQueue:
    """Bind a queue to the messages whose header has this value, or any value if it is None."""
    # With "all", the server would ignore a header that begins with "x-".
    return BindQueue(queue, exchange, "", {"x-match": "all-with-x", header: value})


def _bit_header(level: int) -> str:
    return f"{_HEADER_PREFIX}{level}"


def _whole_seconds(delay_s: float) -> int:
    return min(max(int(delay_s + _ROUND_UP_S), 1), DELAY_S_MAX)


def _replace_delay_headers(properties: bytes, headers: Mapping[str, str]) -> bytes:
    """Add `headers` to encoded properties, and remove the headers of an earlier delay.

    The table is decoded only if there are headers to remove. The new entries are appended to its encoded form.
    """
    _, sent = decode_properties(CONTENT_HEAD + properties)
    table = sent.headers
    if _HEADER_PREFIX.encode() in table:
        table = encode_table(
            {name: value for name, value in sent.table().items() if not name.startswith(_HEADER_PREFIX)}
        )
    entries = table[_LENGTH_BYTES:] + encode_table(headers)[_LENGTH_BYTES:]
    return encode_properties(replace(sent, headers=len(entries).to_bytes(_LENGTH_BYTES, "big") + entries))


_KEPT_MAX = 100
"""How many of the earliest due times are kept per queue."""


class DueTimes:
    """The earliest due times of each queue. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_queue: dict[str, list[float]] = {}

    def add(self, queue: str, due_at: float) -> None:
        """Record that a message in `queue` is due at the Unix time `due_at`."""
        with self._lock:
            due_times = self._by_queue.setdefault(queue, [])
            insort(due_times, due_at)
            del due_times[_KEPT_MAX:]

    def earliest(self, queues: Sequence[str]) -> float | None:
        """Return the next due time among `queues`, or None. Past times are discarded."""
        if not self._by_queue:
            return None
        now = time.time()
        found: float | None = None
        with self._lock:
            for queue in queues:
                due_times = self._by_queue.get(queue)
                while due_times and due_times[0] < now:
                    del due_times[0]
                if due_times and (found is None or due_times[0] < found):
                    found = due_times[0]
        return found
