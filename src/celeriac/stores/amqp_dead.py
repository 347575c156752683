"""Dead letters on RabbitMQ: copies in queues of their own, which everybody can see.

Those of a queue lie in ``<queue>.dead``, with what is known of their end in headers; those that wait for code that knows
their task lie in one queue for all, `PARKED`, so that a worker sees by one number whether there are any. Whatever else was
dead-lettered into such a queue is shown, and can be revived, too.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Mapping
from datetime import datetime
from hashlib import sha256
from typing import Any, NamedTuple

from msgspec import Struct, structs

from celeriac.model.errors import DecodeError, EncodeError
from celeriac.model.message import DeadLetter, Message
from celeriac.stores.amqp_declare import Declarer
from celeriac.stores.amqp_doubles import revived_copy
from celeriac.stores.amqp_fit import CONTENT_HEAD
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_publisher import Outgoing
from celeriac.stores.amqp_steps import DeclareQueue
from celeriac.stores.amqp_topology import Topology
from celeriac.wire.amqp.errors import ProtocolError
from celeriac.wire.amqp.properties import decode_properties, encode_properties
from celeriac.wire.amqp_headers import DEATHS
from celeriac.wire.amqp_marks import Marks
from celeriac.wire.amqp_messages import copy_properties, decode_message, encode_message

PARKED = "celeriac.parked"
"""Where letters of all queues wait for code that knows their task."""
_SUFFIX = ".dead"
_NAME_BYTES_MAX = 255
_DIGEST_CHARS = 16
_REASON_BYTES_MIN = 200
_REASON_BYTES_MAX = 4000
_HEADER_BYTES_MAX = 126_000
"""A content header is one frame, of 131,072 bytes where nobody has chosen another size."""
_KEEP_MS_MAX = (1 << 32) - 1
"""The server takes no longer time to live: 49 days. A letter that is to stay longer stays for good."""
_ON_THE_WAY = ("celery_delayed_", "celeriac.")
"""Queues that a message only passes."""

_REASON = "x-celeriac-reason"
_BURIED_AT = "x-celeriac-buried-at"
_CRASHES = "x-celeriac-crashes"
_QUEUE = "x-celeriac-queue"


class Burial(Struct, frozen=True):
    """What is known of the end of a message."""

    reason: str
    buried_at: float
    crashes: int = 0
    parked: bool = False
    history: int = 0
    """The run history that the message has when it is revived."""


class Letter(NamedTuple):
    """A dead letter as it lies there."""

    header: bytes
    """The payload of its content header."""
    body: bytes
    message: Message
    burial: Burial
    marks: Marks
    delivery_count: int = 0

    @property
    def queue(self) -> str:
        """Whose it is."""
        return self.message.queue

    def told(self) -> DeadLetter:
        """For tools."""
        end = self.burial
        return DeadLetter(self.message, end.reason, end.buried_at, end.crashes, end.parked)


def dead_queue(queue: str) -> str:
    """Where the dead letters of a queue lie."""
    if len(queue.encode()) + len(_SUFFIX) <= _NAME_BYTES_MAX:
        return f"{queue}{_SUFFIX}"
    digest = sha256(queue.encode()).hexdigest()[:_DIGEST_CHARS]
    cut = queue.encode()[: _NAME_BYTES_MAX - _DIGEST_CHARS - len(_SUFFIX) - 1].decode(errors="ignore")
    return f"{cut}~{digest}{_SUFFIX}"


# ------------------------------------------------------------------------------------------------------ making copies


def dead_copy(queue: str, header: bytes, body: bytes, burial: Burial, keep_s: float | None) -> Outgoing:
    """The copy of a message of this queue that lies among the dead for `keep_s`, or for good.

    Never raises for what is wrong with the message: what cannot be read is kept as it is understood.
    """
    arrival = decode_message(header, body, queue)
    marks = structs.replace(arrival.marks, crashes=burial.crashes, running=False, history=burial.history)
    reason = burial.reason.encode("utf-8", "replace")
    room = max(_REASON_BYTES_MIN, min(_REASON_BYTES_MAX, _HEADER_BYTES_MAX - len(header)))
    headers = {
        _REASON: reason[:room].decode(errors="ignore"),
        _BURIED_AT: float(burial.buried_at),
        _CRASHES: burial.crashes,
        _QUEUE: queue,
    }
    try:
        properties = copy_properties(header, marks, headers)
    except (EncodeError, DecodeError):
        known, _ = encode_message(arrival.message, marks)
        properties = copy_properties(CONTENT_HEAD + known, marks, headers)
    to = PARKED if burial.parked else dead_queue(queue)
    return Outgoing("", to, _lasting(properties, burial, keep_s), body)


def moved_copy(letter: Letter, place: str, keep_s: float | None) -> Outgoing:
    """The letter once more, at the end of the queue where it lies."""
    _, sent = decode_properties(letter.header)
    return Outgoing("", place, _lasting(encode_properties(sent), letter.burial, keep_s), letter.body)


def revived(letter: Letter) -> Outgoing:
    """The message as it goes back to its queue, its crashes forgotten. Raises EncodeError, DecodeError."""
    marks = letter.marks
    fresh = structs.replace(
        marks,
        crashes=0,
        running=False,
        suspect=False,
        copy=revived_copy(marks.copy),
        follows=letter.burial.parked and marks.follows,
    )
    return Outgoing("", letter.queue, copy_properties(letter.header, fresh), letter.body)


def _lasting(properties: bytes, burial: Burial, keep_s: float | None) -> bytes:
    """The same properties with a time to live and for a queue that survives."""
    _, sent = decode_properties(CONTENT_HEAD + properties)
    expiration = ""
    if keep_s:
        left_ms = int((burial.buried_at + keep_s - time.time()) * 1000)
        expiration = str(max(1, left_ms)) if left_ms <= _KEEP_MS_MAX else ""
    return encode_properties(structs.replace(sent, expiration=expiration, delivery_mode=2))


# ------------------------------------------------------------------------------------------------------ reading


def letter_of(header: bytes, body: bytes, place: str) -> Letter:
    """What lies in a queue of dead letters, whoever put it there. Never raises."""
    try:
        table = decode_properties(header)[1].table()
    except ProtocolError:
        table = {}
    queue = _text(table.get(_QUEUE)) or _whose(table) or place.removesuffix(_SUFFIX)
    arrival = decode_message(header, body, queue)
    crashes = table.get(_CRASHES)
    burial = Burial(
        _text(table.get(_REASON)) or _why(table),
        _when(table),
        crashes if type(crashes) is int and crashes >= 0 else 0,
        place == PARKED,
    )
    return Letter(header, body, arrival.message, burial, arrival.marks, arrival.delivery_count)


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""


def _last_death(table: Mapping[str, Any]) -> Mapping[str, Any]:
    deaths = table.get(DEATHS)
    return deaths[0] if isinstance(deaths, list) and deaths and isinstance(deaths[0], dict) else {}


def _whose(table: Mapping[str, Any]) -> str:
    queue = _text(_last_death(table).get("queue"))
    return "" if queue.startswith(_ON_THE_WAY) else queue


def _why(table: Mapping[str, Any]) -> str:
    why = _text(_last_death(table).get("reason"))
    return f"dead-lettered by the server ({why})" if why else "not known"


def _when(table: Mapping[str, Any]) -> float:
    ours, theirs = table.get(_BURIED_AT), _last_death(table).get("time")
    if isinstance(ours, float):
        return ours
    return theirs.timestamp() if isinstance(theirs, datetime) else 0.0


# ------------------------------------------------------------------------------------------------------ their queues


class DeadQueues:
    """Declares the queues of dead letters, each once per connection. Any thread."""

    def __init__(self, link: AmqpLink, topology: Topology) -> None:
        self._link = link
        self._topology = topology
        self._declarer = Declarer(link)
        self._lock = threading.Lock()
        self._ready: set[str] = set()
        self._epoch = -1

    def ready(self, burials: Iterable[tuple[str, bool]]) -> None:
        """Have a place for letters of these queues; with True for one that is parked. As safe as the queue is: of its
        type. Raises StoreUnavailable, StoreRejected, StoreMisconfigured."""
        with self._lock:
            if self._epoch != self._link.epoch:
                self._ready.clear()
            for queue, parked in burials:
                place = PARKED if parked else dead_queue(queue)
                if place in self._ready:
                    continue
                self._declare(place, self._kind_of(queue))
                self._ready.add(place)
                self._epoch = self._link.epoch

    def ready_for_all(self) -> None:
        """Have the place for parked letters. Raises as `ready`."""
        with self._lock:
            if self._epoch != self._link.epoch or PARKED not in self._ready:
                entities = self._topology.entities
                kind = (
                    "quorum" if any(entities.queue(name).kind == "quorum" for name in entities.names()) else "classic"
                )
                self._declare(PARKED, kind)
                self._ready = {PARKED} if self._epoch != self._link.epoch else {*self._ready, PARKED}
                self._epoch = self._link.epoch

    def forget(self) -> None:
        """Declare all of them anew at their next use."""
        with self._lock:
            self._ready.clear()

    def _kind_of(self, queue: str) -> str:
        known = self._topology.known(queue)
        if known is None:
            self._topology.ready_to_publish([queue])
            known = self._topology.known(queue)
        return "quorum" if known is not None and known.kind == "quorum" else "classic"

    def _declare(self, place: str, kind: str) -> None:
        self._declarer.each([DeclareQueue(place, arguments={"x-queue-type": "quorum"} if kind == "quorum" else {})])
        if kind == "quorum":
            self._declarer.flush_if_new([place])
