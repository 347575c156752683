"""Dead letters on RabbitMQ, stored as copies in ordinary queues that any client can inspect.

The dead letters of a queue are in ``<queue>.dead``, with the reason and time in headers. Messages for unknown tasks
share one queue, `PARKED`, so that a worker can check for them with a single count. The server also puts a delayed
message there whose task queue has been deleted. Messages that the server or another program dead-lettered into these
queues are listed and can be revived, too.

A dead letter keeps its delivery marks. `DeadLetterInfo` describes why Celeriac has made a dead letter. If the server
has dead-lettered the message instead, that description comes from the header ``x-death``.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from datetime import datetime
from hashlib import sha256
from typing import Any, NamedTuple

from msgspec import Struct, json, structs

from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.model.marks.attempts import Cause, after
from celeriac._core.model.message import DeadLetter, ErrorSummary, Message, Routing
from celeriac._core.model.stores.entities import NAME_BYTES_MAX
from celeriac.adapters.amqp import catalog, delays
from celeriac.adapters.amqp.client.declaring import DeclarationLock
from celeriac.adapters.amqp.client.errors import ChannelRefused, is_deleted, is_not_permitted, is_queue_limit
from celeriac.adapters.amqp.client.publisher import Outgoing
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.properties import decode_properties, encode_properties
from celeriac.adapters.amqp.declare import REFUSED_S, DeclareQueue, Declarer
from celeriac.adapters.amqp.dedupe import identify, next_copy, original_copy
from celeriac.adapters.amqp.header_limit import CONTENT_HEAD
from celeriac.adapters.amqp.messages.deaths import TRANSIT_PREFIXES
from celeriac.adapters.amqp.messages.headers import DEATHS, DELIVERY_COUNT
from celeriac.adapters.amqp.messages.marks import DeliveryMarks
from celeriac.adapters.amqp.messages.tasks import copy_properties, decode_message, encode_message
from celeriac.adapters.amqp.topology import AmqpTopology
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected
from celeriac.adapters.base.failures import decode_error

PARKED = "celeriac.parked"
"""The queue in which messages from all queues wait for a worker that knows their task, or for their task queue."""
_SUFFIX = ".dead"
_DIGEST_CHARS = 16
_REASON_BYTES_MIN = 200
_REASON_BYTES_MAX = 4000
_HEADER_BYTES_MAX = 126_000
"""A content header must fit one frame, which is 131,072 bytes by default."""
_KEEP_MS_MAX = (1 << 32) - 1
"""The server's maximum time to live, about 49 days. A dead letter with a longer retention never expires."""

_REASON = "x-celeriac-reason"
_BURIED_AT = "x-celeriac-buried-at"
_EXPIRES_AT = "x-celeriac-expires-at"
_CRASHES = "x-celeriac-crashes"
_QUEUE = "x-celeriac-queue"
_ERROR = "x-celeriac-error"
_UNROUTED_REASON = "its queue was deleted while it was delayed"


class DeadLetterInfo(Struct, frozen=True):
    """The reason, time and crash count with which a message was dead-lettered."""

    reason: str
    buried_at: float
    crashes: int = 0
    parked: bool = False
    history: int = 0
    """The run history that the message has when it is revived."""
    error: ErrorSummary | None = None
    """The error of a failure that is kept as a dead letter (`failure_letters.py`)."""


class StoredDeadLetter(NamedTuple):
    """A dead letter as read from its queue."""

    header: bytes
    """The payload of its content header."""
    body: bytes
    message: Message
    death_info: DeadLetterInfo
    marks: DeliveryMarks
    is_unrouted: bool = False
    """Whether the server has parked it, because the delay queues did not lead to its task queue."""

    @property
    def queue(self) -> str:
        """The task queue that the message came from."""
        return self.message.queue

    def to_dead_letter(self) -> DeadLetter:
        """Convert to the `DeadLetter` that the admin API returns."""
        end = self.death_info
        return DeadLetter(self.message, end.reason, end.buried_at, end.crashes, end.parked, error=end.error)


def dead_queue(queue: str) -> str:
    """Return the name of the dead-letter queue for `queue`."""
    if len(queue.encode()) + len(_SUFFIX) <= NAME_BYTES_MAX:
        return f"{queue}{_SUFFIX}"
    digest = sha256(queue.encode()).hexdigest()[:_DIGEST_CHARS]
    cut = queue.encode()[: NAME_BYTES_MAX - _DIGEST_CHARS - len(_SUFFIX) - 1].decode(errors="ignore")
    return f"{cut}~{digest}{_SUFFIX}"


# ------------------------------------------------------------------------------------------------------ making copies


def dead_copy(
    queue: str,
    header: bytes,
    body: bytes,
    death_info: DeadLetterInfo,
    keep_s: float | None,
    routing: Routing | None = None,
) -> Outgoing:
    """Build the dead-letter copy of a message from `queue`, to be kept for `keep_s` seconds (None: forever).

    Never raises for a malformed message: unreadable properties are rebuilt from the parts that could be decoded.
    """
    arrival = decode_message(header, body, queue)
    marks = structs.replace(arrival.marks, crashes=death_info.crashes, running=False, history=death_info.history)
    if not death_info.parked:
        # The call has ended. If it is revived, it is a new call, whose follow-ups must run again. With the old copy id
        # they would be discarded as duplicates, so the dead letter gets the id of a newly sent message.
        marks = structs.replace(marks, copy=original_copy())

    reason = death_info.reason.encode("utf-8", "replace")
    max_bytes = max(_REASON_BYTES_MIN, min(_REASON_BYTES_MAX, _HEADER_BYTES_MAX - len(header)))
    headers = {
        _REASON: reason[:max_bytes].decode(errors="ignore"),
        _BURIED_AT: float(death_info.buried_at),
        _CRASHES: death_info.crashes,
        _QUEUE: queue,
    }
    if death_info.error is not None:
        headers[_ERROR] = json.encode(death_info.error).decode()

    expires_at = None
    if keep_s:
        expires_at = float(death_info.buried_at + keep_s)
        headers[_EXPIRES_AT] = expires_at

    try:
        properties = copy_properties(header, marks, headers, routing=routing)
    except (EncodeError, DecodeError):
        known, _ = encode_message(arrival.message, marks)
        properties = copy_properties(CONTENT_HEAD + known, marks, headers)

    to = PARKED if death_info.parked else dead_queue(queue)
    return Outgoing("", to, _with_retention(properties, expires_at), body)


def moved_copy(header: bytes, body: bytes, queue_name: str) -> Outgoing:
    """Build a copy of a dead letter for the end of its queue. Raises EncodeError, DecodeError.

    It never expires before the original, whatever the settings of this process.
    """
    _, sent = decode_properties(header)
    table = sent.table()
    table.pop(DELIVERY_COUNT, None)
    # The server starts `expiration` anew for each copy, so a header keeps the absolute time. A dead letter from another
    # program lacks that header, and gets it when it is first moved.
    expires_at = None
    if sent.expiration.isdecimal():
        if not isinstance(table.get(_EXPIRES_AT), float):
            table[_EXPIRES_AT] = time.time() + int(sent.expiration) / 1000
        expires_at = table[_EXPIRES_AT]
    # The server would check `user_id` against the user who publishes the copy.
    properties = encode_properties(structs.replace(sent, headers=encode_table(table), user_id=""))
    return Outgoing("", queue_name, _with_retention(properties, expires_at), body)


def revived_message(letter: StoredDeadLetter, *, is_repeat: bool = False) -> Outgoing:
    """Build the copy that returns to the task queue, with its crash count reset. Raises EncodeError, DecodeError.

    With `is_repeat`, it is marked as a possible repeat, because another copy may be stored already.
    """
    marks = letter.marks
    if is_repeat and not marks.history:
        marks = structs.replace(marks, history=after(0, Cause.REDELIVERED))
    fresh = structs.replace(
        marks,
        crashes=0,
        running=False,
        maybe_started=False,
        copy=next_copy(identify(marks.copy)),
    )
    return Outgoing("", letter.queue, copy_properties(letter.header, fresh), letter.body)


def _with_retention(properties: bytes, expires_at: float | None) -> bytes:
    """Return the properties with the remaining time to live and persistent delivery mode."""
    _, sent = decode_properties(CONTENT_HEAD + properties)
    expiration = ""
    if expires_at is not None:
        left_ms = int((expires_at - time.time()) * 1000)
        expiration = str(max(1, left_ms)) if left_ms <= _KEEP_MS_MAX else ""
    return encode_properties(structs.replace(sent, expiration=expiration, delivery_mode=2))


# ------------------------------------------------------------------------------------------------------ reading


def parse_dead_letter(header: bytes, body: bytes, queue_name: str) -> StoredDeadLetter:
    """Decode a message from a dead-letter queue, regardless of its publisher. Never raises."""
    try:
        _, properties = decode_properties(header)
        table = properties.table()
    except ProtocolError:
        table = {}

    # A copy that a worker has parked does not have the headers of a delay. A parked message that has them was therefore
    # put there by the server, when it became due and its task queue was missing.
    delayed_for = _text(table.get(delays.QUEUE_HEADER)) if queue_name == PARKED else ""
    queue = delayed_for or _text(table.get(_QUEUE)) or _death_queue(table) or queue_name.removesuffix(_SUFFIX)
    arrival = decode_message(header, body, queue)

    crashes = table.get(_CRASHES)
    if type(crashes) is not int or crashes < 0:
        crashes = 0
    reason = _UNROUTED_REASON
    if not delayed_for:
        reason = _text(table.get(_REASON)) or _death_reason(table)
    error = decode_error(_text(table.get(_ERROR)).encode())
    death_info = DeadLetterInfo(reason, _death_time(table), crashes, queue_name == PARKED, error=error)

    return StoredDeadLetter(
        header=header,
        body=body,
        message=arrival.message,
        death_info=death_info,
        marks=arrival.marks,
        is_unrouted=bool(delayed_for),
    )


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""


def _last_death(table: Mapping[str, Any]) -> Mapping[str, Any]:
    deaths = table.get(DEATHS)
    return deaths[0] if isinstance(deaths, list) and deaths and isinstance(deaths[0], dict) else {}


def _death_queue(table: Mapping[str, Any]) -> str:
    """Return the queue from which the server last dead-lettered a message, or "" for a delay queue or one of ours."""
    queue = _text(_last_death(table).get("queue"))
    return "" if queue.startswith(TRANSIT_PREFIXES) else queue


def _death_reason(table: Mapping[str, Any]) -> str:
    why = _text(_last_death(table).get("reason"))
    return f"dead-lettered by the server ({why})" if why else "not known"


def _death_time(table: Mapping[str, Any]) -> float:
    ours = table.get(_BURIED_AT)
    theirs = _last_death(table).get("time")
    if isinstance(ours, float):
        return ours
    return theirs.timestamp() if isinstance(theirs, datetime) else 0.0


# ------------------------------------------------------------------------------------------------------ dead-letter queues


class DeadLettersRefused(StoreRejected):
    """A dead-letter queue cannot be created. A worker keeps the message unacknowledged and continues."""


class DeadLetterQueues:
    """A cache that declares each dead-letter queue once per connection. Thread-safe."""

    def __init__(self, connection: SharedAmqpConnection, topology: AmqpTopology) -> None:
        self._connection = connection
        self._topology = topology
        self._declarer = Declarer(connection)
        self._lock = DeclarationLock(connection)
        self._declared: dict[str, int] = {}
        """Per queue, the connection's epoch when it was declared. The epoch grows with each reconnect."""
        self._listed: set[str] = set()
        """The queues that this object has added to the catalog, from which workers learn that they exist."""
        self._refusals: dict[str, tuple[str, float]] = {}
        """Per queue that could not be declared, the reason and the monotonic time of the next attempt."""

    def declare(self, dead_letters: Iterable[tuple[str, bool]]) -> None:
        """Declare the dead-letter queues for (task queue, is parked) pairs.

        Each gets the type of its task queue, and so the same durability. Raises StoreUnavailable, StoreRejected,
        StoreMisconfigured.
        """

        def declare_missing() -> None:
            for queue, parked in dead_letters:
                queue_name = PARKED if parked else dead_queue(queue)
                if not self._is_declared(queue_name):
                    self._declare(queue_name, self._kind_of(queue))

        self._lock.run(declare_missing)

    def count(self, queue: str) -> int:
        """Declare the dead-letter queue of a task queue, and return the number of its messages. Raises as `declare`."""
        self.declare([(queue, False)])
        try:
            return self._lock.run(lambda: self._declarer.counts([dead_queue(queue)])[0].messages)
        except ChannelRefused as refused:
            if not is_deleted(refused):
                raise

        self.forget()
        self.declare([(queue, False)])
        return 0

    def ensure_parked_queue(self) -> None:
        """Declare the `PARKED` queue. Raises as `declare`."""

        def declare_if_missing() -> None:
            if not self._is_declared(PARKED):
                entities = self._topology.entities
                kind = (
                    "quorum" if any(entities.queue(name).kind == "quorum" for name in entities.names()) else "classic"
                )
                self._declare(PARKED, kind)

        self._lock.run(declare_if_missing)

    def forget(self) -> None:
        """Clear the cache, so that each queue is declared again at its next use."""
        self._lock.run(self._declared.clear)

    def _is_declared(self, queue_name: str) -> bool:
        return self._declared.get(queue_name) == self._connection.epoch

    def _kind_of(self, queue: str) -> str:
        known = self._topology.known(queue)
        if known is None:
            self._topology.declare_for_publishing([queue])
            known = self._topology.known(queue)
        return "quorum" if known is not None and known.kind == "quorum" else "classic"

    def _declare(self, queue_name: str, kind: str) -> None:
        refusal, retry_at = self._refusals.get(queue_name, ("", 0.0))
        if time.monotonic() < retry_at:
            raise DeadLettersRefused(refusal)

        arguments = {"x-queue-type": "quorum"} if kind == "quorum" else {}
        if queue_name == PARKED:
            # Under the policy max-length, the server would otherwise drop tasks that have yet to run.
            arguments["x-overflow"] = "reject-publish"

        try:
            self._declarer.declare_each([DeclareQueue(queue_name, arguments=arguments)])
        except (ChannelRefused, StoreMisconfigured) as exc:
            if is_not_permitted(exc):
                refusal = (
                    f"the RabbitMQ user lacks the permission configure on the queue {queue_name}; it also needs read"
                )
            elif is_queue_limit(exc):
                refusal = str(exc)
            else:
                raise
            self._refusals[queue_name] = (refusal, time.monotonic() + REFUSED_S)
            raise DeadLettersRefused(refusal) from exc

        if kind == "quorum":
            self._declarer.flush_if_new([queue_name])

        if queue_name == PARKED:
            self._declarer.declare_each(delays.unrouted_declarations(PARKED))
        elif queue_name not in self._listed or not self._declarer.counts([queue_name])[0].messages:
            # Workers keep the queues in the catalog from expiring (`catalog.py`). An entry there is a binding, and a
            # cluster cannot add one while one of its servers is silent. The entry is therefore added only if it may be
            # missing: this object has not added it yet, or the queue is empty and so may be new.
            catalog.add_entry(self._declarer, queue_name)
            self._listed.add(queue_name)

        self._declared[queue_name] = self._connection.epoch
