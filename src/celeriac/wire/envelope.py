"""The envelope in which messages lie on stores without properties of their own, such as lists of Redis.

One JSON object, as Celery writes it: ``body`` (base64), ``content-encoding``, ``content-type``, ``headers``,
``properties``. Ours begin with a marker that Celery's readers pass over and scripts in the store read without parsing
the rest::

    {"celeriac": [1, <eta in POSIX seconds or null>, <deliveries>, <crashes>, <run history>], "body": ...

A message that came without one gets it when it is put back. Headers, and the caller's own properties, stand in the
envelope as they are and come back byte for byte. What of a `Message` has no place in it (a task name that no header
holds, a priority by name) stands among the properties under names that begin with ``celeriac_``.
"""

from __future__ import annotations

import math
from binascii import b2a_base64
from collections.abc import Sequence
from functools import cache
from hashlib import sha256
from typing import Annotated, Literal, NamedTuple, Union, cast

import msgspec
from msgspec import Meta, Raw, Struct

from celeriac.model.errors import BrokerRejected, DecodeError
from celeriac.model.history import Cause, after
from celeriac.model.message import Message, Priority
from celeriac.wire.envelope_parts import (
    COUNT_MAX,
    RESERVED,
    Parts,
    decode_names,
    members_of,
    names_in,
    names_in_body,
    patient_parts,
)
from celeriac.wire.fields import UNREADABLE
from celeriac.wire.times import posix_of

MARK = b'{"celeriac": [1, '
"""How an envelope of ours begins."""

_NUMBER_OF = {"high": 0, "normal": 5, "low": 9}
_SHAPES_MAX = 1000
"""So many kinds of messages are remembered; a process sends few."""
PRIORITY_MAX = 9
_DIGEST_CHARS = 24
_TAG = b'"delivery_tag": "'
_MODE = b'"delivery_mode": 2, '
_RESTORED = after(0, Cause.REDELIVERED)
"""The history of a message that was restored from one of Celery's workers."""

_encode = msgspec.json.Encoder().encode


class Envelope(NamedTuple):
    """What an envelope holds."""

    message: Message
    attempts: int
    """How often it was delivered before."""
    crashes: int
    history: int
    """Earlier starts of the task (see `model.history`)."""
    exchange: str
    routing_key: str


def step_of(priority: Priority, steps: Sequence[int]) -> int:
    """The step whose list takes a message of this priority; the lowest step goes first.

    A number means what it means to Celery on Redis: 0 goes first, and the message stands at the step below or equal.
    The names stand at 0, 5 and 9; no priority stands at 0. Raises BrokerRejected.
    """
    return _step_of(_number(priority), tuple(steps))


@cache
def _step_of(number: int, steps: tuple[int, ...]) -> int:
    below = [step for step in steps if step <= number]
    return max(below) if below else min(steps)


def _number(priority: Priority) -> int:
    if priority is None:
        return 0
    number = _NUMBER_OF.get(priority) if isinstance(priority, str) else priority
    if type(number) is int and 0 <= number <= PRIORITY_MAX:
        return number
    raise BrokerRejected(f"priority is {priority!r}; it is a number from 0 to 9, 'high', 'normal' or 'low'")


# ------------------------------------------------------------------------------------------------------ writing


class _Shape(NamedTuple):
    """What all messages of one kind have in common, as it stands in the envelope."""

    named: bytes
    """How headers begin that name this task, up to the id."""
    types: bytes
    place: bytes


_Kind = tuple[str, str, Priority, type, str, str]
_shapes: dict[_Kind, _Shape] = {}


def encode_envelope(message: Message, *, tag: str, reply_to: str = "") -> bytes:
    """The envelope of a message; one that was unreadable is what it was. `tag` is a fresh text of plain letters,
    digits and hyphens; `reply_to` stands for a message that has none.

    Raises BrokerRejected naming the field that no envelope can hold.
    """
    priority, properties, eta = message.priority, message.properties, message.eta_at
    kind = (message.queue, message.task, priority, type(priority), message.content_type, message.content_encoding)
    shape = _shapes.get(kind) or _shape_of(kind)
    headers, place = message.headers, shape.place
    task_id = _text("id", message.id)
    first = b'"correlation_id": ' + task_id + b", "
    own = b""
    if properties or not headers.startswith(shape.named + task_id):
        if message.content_type == UNREADABLE and not headers:
            return message.body
        headers = headers or b"{}"
        own = _own(message, headers)
        if properties:
            first, place, properties = _mixed(first, place, properties)
    if message.exchange:
        place = place.replace(_straight(message.queue), _over(message), 1)
    if eta is not None and not math.isfinite(eta):
        raise BrokerRejected(f"eta_at is {eta!r}, which is no moment")
    return b"".join(
        (
            MARK,
            b"null" if eta is None else repr(float(eta)).encode("ascii"),
            b', 0, 0, 0], "body": "',
            b2a_base64(message.body, newline=False),
            shape.types,
            headers,
            b', "properties": {',
            first,
            b'"reply_to": ',
            _text("reply_to", message.reply_to or reply_to),
            place,
            own,
            _TAG,
            tag.encode("ascii"),
            b'"',
            properties,
            b"}}",
        )
    )


def _straight(queue: str) -> bytes:
    """How a message says that it went straight to its queue."""
    return b'"exchange": "", "routing_key": %b' % _text("queue", queue)


def _over(message: Message) -> bytes:
    """The same of one that an exchange got."""
    exchange, key = _text("exchange", message.exchange), _text("routing_key", message.routing_key)
    return b'"exchange": %b, "routing_key": %b' % (exchange, key)


def _shape_of(kind: _Kind) -> _Shape:
    queue, task, priority, _, content_type, content_encoding = kind
    number = _number(priority)
    stated = priority is not None and (priority != number or not number)
    own = b'"celeriac_priority": %b, ' % _encode(priority) if stated else b""
    shape = _Shape(
        b'{"lang":"py","task":%b,"id":' % _text("task", task),
        b'", "content-encoding": %b, "content-type": %b, "headers": '
        % (_text("content_encoding", content_encoding), _text("content_type", content_type)),
        b', %b"delivery_info": {%b}, "priority": %d, "body_encoding": "base64", %b'
        % (_MODE, _straight(queue), number, own),
    )
    if len(_shapes) >= _SHAPES_MAX:
        _shapes.clear()
    _shapes[kind] = shape
    return shape


def _text(name: str, text: str) -> bytes:
    """A JSON string. Raises BrokerRejected for half of a surrogate pair, which no store takes as a name."""
    try:
        return _encode(text)
    except UnicodeEncodeError:
        raise BrokerRejected(f"{name} is no text: {text!r}") from None


def _own(message: Message, headers: bytes) -> bytes:
    """Properties of ours that say what headers like these do not."""
    task, task_id = names_in(headers)[:2]
    own = b""
    if task != message.task:
        own += b'"celeriac_task": %b, ' % _text("task", message.task)
    if task_id != message.id and (task_id is not None or b'"correlation_id"' in message.properties):
        own += b'"celeriac_id": %b, ' % _text("id", message.id)
    return own


def _mixed(first: bytes, place: bytes, properties: bytes) -> tuple[bytes, bytes, bytes]:
    """The two pieces of our properties without those that the caller gave, and the caller's."""
    try:
        given = members_of(properties, "the field 'properties'")
    except DecodeError as exc:
        raise BrokerRejected(str(exc)) from exc
    for name in given:
        if name in RESERVED:
            raise BrokerRejected(f"the property {name!r} is the broker's own; give another one")
    if "correlation_id" in given:
        first = b""
    if "delivery_mode" in given:
        place = place.replace(_MODE, b"", 1)
    inner = properties.strip()[1:-1]
    return first, place, b", " + inner if inner.strip() else b""


# ------------------------------------------------------------------------------------------------------ reading


_NotEmpty = Annotated[str, Meta(min_length=1)]
_Count = Annotated[int, Meta(ge=0, le=COUNT_MAX)]


class _Info(Struct, frozen=True, gc=False):
    exchange: str = ""
    routing_key: str = ""
    redelivered: bool = False


class _Properties(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The properties that Celery writes, and ours. A message with others is read with patience."""

    body_encoding: Literal["base64"]
    correlation_id: _NotEmpty
    delivery_tag: Raw
    delivery_info: _Info
    delivery_mode: Literal[2]
    priority: int = 0
    reply_to: str = ""
    celeriac_task: Union[str, None] = None
    celeriac_id: Union[str, None] = None
    celeriac_priority: Union[int, str, None] = None


class _Quick(Struct, frozen=True, gc=False, rename="kebab"):
    body: bytes
    content_encoding: _NotEmpty
    content_type: _NotEmpty
    headers: Raw
    properties: _Properties
    celeriac: Union[tuple[Literal[1], Union[float, None], _Count, _Count, _Count], None] = None


_decode_quick = msgspec.json.Decoder(_Quick).decode


def decode_envelope(raw: bytes, queue: str) -> Envelope:
    """What an envelope says that lay in `queue`, whoever wrote it. Never raises: what cannot be read is a message of
    the content type `UNREADABLE` with the bytes as its body, and `decode_head` of it says why."""
    try:
        quick = _decode_quick(raw)
        headers = bytes(quick.headers)
        names = decode_names(headers)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return _patient(raw, queue)
    mark, sent = quick.celeriac, quick.properties
    if (sent.celeriac_id or names.id or sent.correlation_id) != sent.correlation_id:
        return _patient(raw, queue)  # the caller gave another one, as a property of its own
    info, number, task = sent.delivery_info, sent.priority, names.task
    if mark is None or task is None or sent.celeriac_id is not None or sent.celeriac_priority is not None:
        return _envelope(_parts(quick, headers), raw, queue)
    message = Message(
        names.id or sent.correlation_id,
        sent.celeriac_task or task,
        queue,
        headers,
        quick.body,
        quick.content_type,
        quick.content_encoding,
        number if 0 < number <= PRIORITY_MAX else None,
        mark[1],
        sent.reply_to,
    )
    history = mark[4] or info.redelivered * _RESTORED
    return Envelope(message, mark[2] or int(info.redelivered), mark[3], history, info.exchange, info.routing_key)


def _patient(raw: bytes, queue: str) -> Envelope:
    parts = patient_parts(raw)
    return _unreadable(raw, queue, parts) if isinstance(parts, str) else _envelope(parts, raw, queue)


def _parts(quick: _Quick, headers: bytes) -> Parts:
    sent = quick.properties
    info = sent.delivery_info
    return Parts(
        quick.body,
        quick.content_type,
        quick.content_encoding,
        headers,
        quick.celeriac,
        sent.correlation_id,
        sent.reply_to,
        sent.priority,
        info.exchange,
        info.routing_key,
        info.redelivered,
        sent.celeriac_task,
        sent.celeriac_id,
        sent.celeriac_priority,
    )


def _envelope(parts: Parts, raw: bytes, queue: str) -> Envelope:
    task, task_id, eta = names_in(parts.headers)
    mark = parts.mark
    eta_at: float | None = None
    if task is None and parts.task is None:
        task, task_id, eta_at = names_in_body(parts)
    if mark is not None:
        _, eta_at, attempts, crashes, history = mark
    else:
        attempts = crashes = history = 0
        if eta is not None:
            eta_at = _moment(eta)
    known_as = parts.id or task_id or parts.correlation_id
    if not known_as:
        return _unreadable(raw, queue, "message has no id: header 'id' is missing and so is the correlation id")
    return Envelope(
        Message(
            known_as,
            parts.task or task or "",
            queue,
            parts.headers,
            parts.body,
            parts.content_type,
            parts.content_encoding,
            _priority(parts),
            eta_at,
            parts.reply_to,
            parts.properties,
        ),
        attempts or int(parts.redelivered),
        crashes,
        history or parts.redelivered * _RESTORED,
        parts.exchange,
        parts.routing_key or queue,
    )


def _priority(parts: Parts) -> Priority:
    """As it was given. 0 alone is none: that is how it is written."""
    given, number = parts.given, parts.priority
    if (type(given) is str and given in _NUMBER_OF) or (type(given) is int and 0 <= given <= PRIORITY_MAX):
        return cast("Priority", given)
    return min(number, PRIORITY_MAX) if number > 0 else None


def _moment(eta: str) -> float | None:
    """A header that holds no moment is none here; whoever decodes the request is told."""
    try:
        return posix_of(eta, "eta")
    except DecodeError:
        return None


def _unreadable(raw: bytes, queue: str, reason: str) -> Envelope:
    message = Message(
        id=f"unreadable-{sha256(raw).hexdigest()[:_DIGEST_CHARS]}",
        task="",
        queue=queue,
        headers=b"",
        body=raw,
        content_type=UNREADABLE,
        content_encoding="binary",
        properties=_encode({"unreadable": reason}),
    )
    return Envelope(message, 0, 0, 0, "", queue)
