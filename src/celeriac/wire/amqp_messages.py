"""Task messages on AMQP: as Celery writes them, with what Celery does not know in the `app_id` (see `amqp_marks`).

Celery and we read one another's: headers in the header table, the body as it is. What of a `Message` a table or the
properties cannot say comes back all the same, by way of `x-celeriac`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from hashlib import sha256
from typing import Annotated, Any, NamedTuple, Union, cast

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, structs

from celeriac.model.errors import BrokerRejected, DecodeError, EncodeError
from celeriac.model.message import PRIORITY_MAX, Message, Priority, without_brokers
from celeriac.wire.amqp.errors import ProtocolError
from celeriac.wire.amqp.fields import SHORT_BYTES_MAX, encode_table
from celeriac.wire.amqp.properties import Properties, decode_properties, encode_properties
from celeriac.wire.amqp_headers import DEATHS, DELIVERY_COUNT, entries_of, text_of
from celeriac.wire.amqp_marks import EXTRA, NO_MARKS, Marks, app_id_of, marks_in
from celeriac.wire.amqp_reading import quick_message
from celeriac.wire.amqp_writing import quick_properties
from celeriac.wire.envelope_parts import Parts, names_in, names_in_body
from celeriac.wire.fields import UNREADABLE, decode_mapping
from celeriac.wire.times import posix_of

PERSISTENT = 2
_NAMES_MAX = 10
"""What names of priorities are measured by where a queue has no maximum of its own."""
_DIGEST_CHARS = 24
_LENGTH_BYTES = 4
_COUNT_MAX = (1 << 31) - 1

_encode = msgspec.json.Encoder().encode


class Death(NamedTuple):
    """An entry of `x-death`: where a message was dead-lettered, why, and how often."""

    queue: str
    reason: str
    times: int


class AmqpArrival(NamedTuple):
    """What a delivery says."""

    message: Message
    marks: Marks
    deaths: Sequence[Death] = ()
    """Latest first."""
    delivery_count: int = 0
    """How often a quorum queue had delivered it before."""


_new = cast("Callable[[type, tuple[Any, ...]], AmqpArrival]", tuple.__new__)
"""Half the price of a named tuple's own constructor."""


class _Extra(Struct, frozen=True, gc=False, omit_defaults=True):
    """What stands in `x-celeriac`, as JSON."""

    task: str | None = None
    id: str | None = None
    priority: Union[Annotated[int, Meta(ge=0, le=PRIORITY_MAX)], str, None] = None
    eta: Union[float, UnsetType, None] = UNSET
    """None: the message is due, whatever the headers say."""
    properties: str | None = None
    """The caller's own, as JSON, where the message has no room for them or something else in their place."""


_decode_extra = msgspec.json.Decoder(_Extra).decode
_NO_EXTRA = _Extra()
_NAMES = ("high", "normal", "low")


def amqp_priority(priority: Priority, maximum: int) -> int:
    """The number that a message of this priority has on a queue whose `x-max-priority` is `maximum` (0: none).

    The larger one goes first. A number is what it is; ``high`` is the maximum, ``normal`` half of it, ``low`` 1; no
    priority is 0 and goes last. Raises BrokerRejected.
    """
    if priority is None:
        return 0
    if isinstance(priority, str):
        most = maximum or _NAMES_MAX
        if priority in _NAMES:
            return {"high": most, "normal": max(1, most // 2), "low": 1}[priority]
    elif type(priority) is int and 0 <= priority <= PRIORITY_MAX:
        return priority
    raise BrokerRejected(
        f"priority is {priority!r}; it is a number from 0 to {PRIORITY_MAX}, 'high', 'normal' or 'low'"
    )


# ------------------------------------------------------------------------------------------------------ writing


def encode_message(
    message: Message,
    marks: Marks | None = None,
    *,
    delivery_mode: int = PERSISTENT,
    reply_to: str = "",
    priority: int | None = None,
) -> tuple[bytes, bytes]:
    """Properties and body for `publish_frames`. `reply_to` stands for a message that has none; `priority` is its number
    on the queue it goes to (see `amqp_priority`).

    Raises BrokerRejected naming the field that AMQP cannot hold.
    """
    given = message.priority
    if priority is None:
        priority = 0 if given is None else amqp_priority(given, _NAMES_MAX)
    try:
        if not message.properties and (given is None or given == priority != 0):
            quick = quick_properties(message, marks, delivery_mode, reply_to, priority)
            if quick is not None:
                return quick, message.body
        return _patient_properties(message, marks, delivery_mode, reply_to, priority), message.body
    except (EncodeError, DecodeError, UnicodeError) as exc:
        raise BrokerRejected(f"message {message.id!r} does not fit into AMQP: {exc}") from exc


def _patient_properties(message: Message, marks: Marks | None, delivery_mode: int, reply_to: str, number: int) -> bytes:
    if message.eta_at is not None and not math.isfinite(message.eta_at):
        raise EncodeError(f"eta_at is {message.eta_at!r}, which is no moment")
    sent = Properties(
        content_type=message.content_type,
        content_encoding=message.content_encoding,
        delivery_mode=delivery_mode,
        priority=number,
        correlation_id=message.id,
        reply_to=message.reply_to or reply_to,
    )
    given = _given(message.properties) if message.properties else {}
    if given:
        sent = structs.replace(sent, **given)
    ours = marks is not None or marks_in(sent.app_id) is not None
    known = structs.replace(sent, delivery_mode=given.get("delivery_mode"))  # a default is nobody's wish
    extra = _extra(message, known, "" if ours else sent.app_id)
    if extra is not None and not ours and sent.app_id:
        extra = _extra(message, known, "")  # ours takes the place of the caller's
    entries = entries_of(message.headers)
    if extra is not None:
        entries += encode_table({EXTRA: extra.decode()})[_LENGTH_BYTES:]
    app_id = sent.app_id
    if ours or extra is not None:
        app_id = app_id_of(marks or NO_MARKS, extra is not None)
    table = len(entries).to_bytes(_LENGTH_BYTES, "big") + entries
    return encode_properties(structs.replace(sent, headers=table, app_id=app_id))


_GIVEN_TEXTS = ("correlation_id", "message_id", "type", "user_id", "app_id", "cluster_id")


def _given(properties: bytes) -> Mapping[str, Any]:
    """Those of the caller's properties that AMQP has, but for `expiration`: the broker would drop the message, and who
    waits for its result would wait for ever."""
    told = decode_mapping("properties", properties)
    given = {name: told[name] for name in _GIVEN_TEXTS if _is_text(told.get(name))}
    if told.get("delivery_mode") in (1, PERSISTENT):
        given["delivery_mode"] = told["delivery_mode"]
    moment = told.get("timestamp")
    if type(moment) is int and 0 <= moment < 1 << 63:
        given["timestamp"] = moment
    return given


def _is_text(value: object) -> bool:
    """Whether it is text that says something and that AMQP can hold: not half of a surrogate pair."""
    return isinstance(value, str) and bool(value) and value.isprintable() and len(value.encode()) <= SHORT_BYTES_MAX


def _extra(message: Message, sent: Properties, app_id: str) -> bytes | None:
    """What a reader of headers and properties alone would not know, or None; `app_id` is what is left of the
    caller's."""
    task, task_id, eta = names_in(message.headers)
    known = task_id or sent.correlation_id
    text = _properties_text(sent, message.id, app_id)
    number, priority = sent.priority or None, message.priority
    due = _moment(eta)
    extra = _Extra(
        message.task if message.task != (task or "") else None,
        message.id if message.id != known else None,
        priority if priority is not None and priority != number else None,
        message.eta_at if message.eta_at != due else UNSET,
        message.properties.decode() if message.properties != text else None,
    )
    return None if extra == _NO_EXTRA else _encode(extra)


def _properties_text(sent: Properties, task_id: str, app_id: str) -> bytes:
    """JSON of the properties that are the caller's own; nothing if there are none."""
    found: dict[str, Any] = {}
    if sent.correlation_id and sent.correlation_id != task_id:
        found["correlation_id"] = sent.correlation_id
    if sent.delivery_mode not in (None, PERSISTENT):
        found["delivery_mode"] = sent.delivery_mode
    for name in ("expiration", "message_id", "timestamp", "type", "user_id", "cluster_id"):
        value = getattr(sent, name)
        if value not in ("", None):
            found[name] = value
    if app_id:
        found["app_id"] = app_id
    return _encode(found) if found else b""


# ------------------------------------------------------------------------------------------------------ reading


def decode_message(header: bytes, body: bytes, queue: str) -> AmqpArrival:
    """What a delivery says that lay in `queue`, whoever wrote it; `header` is its content header's payload.

    Never raises: what cannot be read is a message of the content type `UNREADABLE` with its body, and `decode_head` of
    it says why.
    """
    quick = quick_message(header, body, queue)
    if quick is None:
        return _patient_arrival(header, body, queue)
    return _new(AmqpArrival, (quick[0], quick[1], (), quick[2]))


def _patient_arrival(header: bytes, body: bytes, queue: str) -> AmqpArrival:
    try:
        _, sent = decode_properties(header)
        table = sent.table()
    except ProtocolError as exc:
        return AmqpArrival(_unreadable(header, body, queue, str(exc)), NO_MARKS)
    found = marks_in(sent.app_id)
    marks, has_extra = found or (NO_MARKS, False)
    extra = _extra_in(table) if has_extra else _NO_EXTRA
    app_id = "" if found else sent.app_id
    message = _message(sent, table, body, queue, extra, app_id)
    if message is None:
        reason = "message has no id: header 'id' is missing and so is the correlation id"
        message = _unreadable(header, body, queue, reason)
    return AmqpArrival(message, marks, deaths_in(table), _count(table.get(DELIVERY_COUNT)))


def _extra_in(table: Mapping[str, Any]) -> _Extra:
    text = table.get(EXTRA)
    try:
        return _decode_extra(text) if isinstance(text, (str, bytes)) else _NO_EXTRA
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return _NO_EXTRA


def _message(
    sent: Properties, table: Mapping[str, Any], body: bytes, queue: str, extra: _Extra, app_id: str
) -> Message | None:
    theirs = without_brokers(table)
    headers = text_of(theirs)
    task, task_id = (_text(theirs.get(name)) for name in ("task", "id"))
    eta_at = _moment(_moment_text(theirs.get("eta")))
    content_type = sent.content_type or "application/json"
    content_encoding = sent.content_encoding or "utf-8"
    if task is None and extra.task is None:
        parts = _parts(headers, body, content_type, content_encoding)
        task, own_id, eta_at = names_in_body(parts)
        task_id = task_id or own_id
    known_as = extra.id or task_id or sent.correlation_id
    if not known_as:
        return None
    if content_type == UNREADABLE and not theirs:
        headers = b""
    properties = _properties_text(sent, known_as, app_id) if extra.properties is None else extra.properties.encode()
    return Message(
        known_as,
        task or "" if extra.task is None else extra.task,
        queue,
        headers,
        body,
        content_type,
        content_encoding,
        _priority(extra.priority, sent.priority),
        eta_at if extra.eta is UNSET else extra.eta,
        sent.reply_to,
        properties,
    )


def _parts(headers: bytes, body: bytes, content_type: str, content_encoding: str) -> Parts:
    """What `names_in_body` looks at."""
    return Parts(body, content_type, content_encoding, headers, None, "", "", 0, "", "", False, None, None, None)


def _priority(given: int | str | None, number: int | None) -> Priority:
    """As it was given. 0 alone is none: that is how it is written."""
    if isinstance(given, int) or given in _NAMES:
        return cast("Priority", given)
    return number or None


def _text(value: object) -> str | None:
    return value if isinstance(value, str) and value else None


def _moment_text(value: object) -> str | None:
    return value.isoformat() if isinstance(value, datetime) else _text(value)


def _moment(eta: str | None) -> float | None:
    """A header that holds no moment is none here; whoever decodes the request is told."""
    if eta is None:
        return None
    try:
        return posix_of(eta, "eta")
    except DecodeError:
        return None


def _count(value: object) -> int:
    return min(value, _COUNT_MAX) if type(value) is int and value > 0 else 0


def deaths_in(table: Mapping[str, Any]) -> tuple[Death, ...]:
    """What `x-death` tells."""
    entries = table.get(DEATHS)
    if not isinstance(entries, list):
        return ()
    return tuple(
        Death(str(entry.get("queue", "")), str(entry.get("reason", "")), _count(entry.get("count")))
        for entry in entries
        if isinstance(entry, dict)
    )


def _unreadable(header: bytes, body: bytes, queue: str, reason: str) -> Message:
    return Message(
        id=f"unreadable-{sha256(header + body).hexdigest()[:_DIGEST_CHARS]}",
        task="",
        queue=queue,
        headers=b"",
        body=body,
        content_type=UNREADABLE,
        content_encoding="binary",
        properties=_encode({"unreadable": reason}),
    )


# ------------------------------------------------------------------------------------------------------ copying


def copy_properties(
    header: bytes, marks: Marks, more: Mapping[str, Any] | None = None, eta_at: float | None = None
) -> bytes:
    """Properties of a copy of the message with this content header, to be published in its place: the same but for the
    marks, `more` headers, and what would do harm: the record of deaths, whose meaning goes into the marks; a time to
    live; the name of the user who sent it, whom the broker would ask us to be. Headers that nobody can read go, too.
    With `eta_at` it is due then, whatever its headers say.

    Raises EncodeError for `more` that no table holds, ProtocolError for what is no content header.
    """
    _, sent = decode_properties(header)
    try:
        table = sent.table()
    except ProtocolError:
        table = {DEATHS: None}  # nobody can read it; it goes
    found = marks_in(sent.app_id)
    extra = table.get(EXTRA) if found is not None and found[1] else None
    if found is None and (sent.app_id or sent.user_id or sent.expiration):
        text = _properties_text(sent, _text(table.get("id")) or sent.correlation_id, sent.app_id)
        extra = _encode(_Extra(properties=text.decode())).decode()
    if eta_at is not None:
        extra = _encode(structs.replace(_extra_in({EXTRA: extra}), eta=eta_at)).decode()
    theirs = without_brokers(table)
    headers = sent.headers
    if len(theirs) != len(table) or more or extra is not None:
        own = {} if extra is None else {EXTRA: extra}
        headers = encode_table({**theirs, **own, **(more or {})})
    app_id = app_id_of(marks, extra is not None)
    return encode_properties(structs.replace(sent, headers=headers, app_id=app_id, expiration="", user_id=""))
