"""The parts of an envelope, and how they are found in one that others wrote in their own way."""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Mapping
from typing import NamedTuple, Union

import msgspec
from msgspec import Raw, Struct

from celeriac.model.errors import DecodeError
from celeriac.wire.extended_json import decode
from celeriac.wire.fields import decode_mapping
from celeriac.wire.protocol1 import eta_in
from celeriac.wire.serializers import NODE_UNFOLDED_MAX, load_body

RESERVED = frozenset(
    {
        "body_encoding",
        "celeriac_id",
        "celeriac_priority",
        "celeriac_task",
        "delivery_info",
        "delivery_tag",
        "priority",
        "reply_to",
    }
)
"""Properties that are the broker's: a message with others there would go astray or could not be read."""

_SHOWN_MAX = 80
_TAG = re.compile(rb'"delivery_tag": ?"[^"\\\\]*"(?:, ?|(?=}))')
_CELERYS = RESERVED | {"correlation_id", "delivery_mode"}
_PLAIN_TEXT = (None, "", "utf-8", "utf8")
_MARK_PARTS = 5
_ETA_MAX = 1e300
"""Somewhere there a whole number stops being a float."""
COUNT_MAX = (1 << 31) - 1
"""What a marker claims beyond this is not believed: it would not fit where counts are written."""
_PEEKED = ("json", "msgpack", "yaml")
"""Serializers whose bodies may be read by a process that runs no tasks."""
_YAML_MAX = 256 * 1024
"""Longer YAML is not looked into: each megabyte takes a node seconds."""

_encode = msgspec.json.Encoder().encode


class Parts(NamedTuple):
    """An envelope taken apart."""

    body: bytes
    content_type: str
    content_encoding: str
    headers: bytes
    mark: tuple[int, Union[float, None], int, int, int] | None
    correlation_id: str
    reply_to: str
    priority: int
    exchange: str
    routing_key: str
    redelivered: bool
    task: str | None
    id: str | None
    given: Union[int, str, None]
    properties: bytes = b""


class Names(Struct, frozen=True, gc=False):
    """What headers say of whose message it is."""

    task: Union[str, None] = None
    id: Union[str, None] = None
    eta: Union[str, None] = None


decode_names = msgspec.json.Decoder(Names).decode
"""Raises what msgspec does for headers that are no JSON object with text there."""
_decode_members = msgspec.json.Decoder(dict[str, Raw]).decode


def names_in(headers: bytes) -> tuple[str | None, str | None, str | None]:
    """Task, id and ETA as headers name them; None for what they do not say as text."""
    try:
        names = decode_names(headers)
        return names.task, names.id, names.eta
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        pass
    try:
        found = decode_mapping("headers", headers)
    except DecodeError:
        return None, None, None
    eta = found.get("eta")
    return _text(found.get("task")), _text(found.get("id")), _text(eta if not hasattr(eta, "isoformat") else str(eta))


def names_in_body(parts: Parts) -> tuple[str | None, str | None, float | None]:
    """Task, id and the moment of the ETA of a message of protocol 1, which has them in its body. None for what cannot
    be known without reading what only a child process may read."""
    try:
        compression = decode_mapping("headers", parts.headers).get("compression")
        most = _YAML_MAX if "yaml" in parts.content_type else NODE_UNFOLDED_MAX
        if most == _YAML_MAX and len(parts.body) > most:
            return None, None, None
        body = load_body(parts.body, parts.content_type, parts.content_encoding, _text(compression), _PEEKED, most)
        if isinstance(body, dict):
            return _text(body.get("task")), _text(body.get("id")), eta_in(body)
    except DecodeError:
        pass
    return None, None, None


def patient_parts(raw: bytes) -> Parts | str:
    """The parts of whatever a foreign library wrote, or why there are none."""
    try:
        pieces = members_of(raw, "the envelope")
        return _parts(pieces)
    except DecodeError as exc:
        return str(exc)


def members_of(data: bytes, what: str) -> Mapping[str, bytes]:
    """The members of a JSON object, each as the text that stands for it. Raises DecodeError naming `what` it is."""
    try:
        return {name: bytes(piece) for name, piece in _decode_members(data).items()}
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        pass  # bare NaN and lone surrogates are not strict JSON, but Python's writers send them
    try:
        return _sliced(data.decode("utf-8"), what)
    except RecursionError:
        raise DecodeError(f"{what} is nested too deeply") from None
    except ValueError as exc:
        raise DecodeError(f"{what} is not JSON: {exc}") from None


_read_value = json.JSONDecoder().raw_decode
_blanks = re.compile(r"[ \t\n\r]*").match


def _sliced(text: str, what: str) -> dict[str, bytes]:
    """The members of a JSON object as Python's own reader finds them. Raises ValueError, DecodeError."""
    start = _past(text, 0)
    value, end = _read_value(text, start)
    if not isinstance(value, dict):
        raise DecodeError(f"{what} is a JSON {type(value).__name__}, not an object")
    if _past(text, end) != len(text):
        raise ValueError("something follows the object")
    members: dict[str, bytes] = {}
    at = _past(text, start + 1)
    while text[at] == '"':
        name, end = _read_value(text, at)
        at = _past(text, _past(text, end) + 1)
        _, end = _read_value(text, at)
        members[name] = text[at:end].encode()
        at = _past(text, end)
        if text[at] == ",":
            at = _past(text, at + 1)
    return members


def _past(text: str, at: int) -> int:
    """Where the blanks end that begin here."""
    found = _blanks(text, at)
    return found.end() if found else at


def _parts(pieces: Mapping[str, bytes]) -> Parts:
    text = pieces.get("properties", b"null")
    properties = members_of(text, "the part 'properties' of the envelope") if text != b"null" else {}
    sent = {name: decode(piece) for name, piece in properties.items() if name in _CELERYS}
    info = sent.get("delivery_info")
    if not isinstance(info, dict):
        info = {}
    number = sent.get("priority")
    headers = pieces.get("headers", b"null")
    return Parts(
        body=_body(decode(pieces.get("body", b'""')), sent.get("body_encoding")),
        content_type=_text(decode(pieces.get("content-type", b"null"))) or "application/json",
        content_encoding=_text(decode(pieces.get("content-encoding", b"null"))) or "utf-8",
        headers=b"{}" if headers == b"null" else headers,
        mark=_mark(decode(pieces.get("celeriac", b"null"))),
        correlation_id=_text(sent.get("correlation_id")) or "",
        reply_to=_text(sent.get("reply_to")) or "",
        priority=_whole(info.get("priority") if number is None else number),
        exchange=_text(info.get("exchange")) or "",
        routing_key=_text(info.get("routing_key")) or "",
        redelivered=info.get("redelivered") is True,
        task=_text(sent.get("celeriac_task")),
        id=_text(sent.get("celeriac_id")),
        given=sent.get("celeriac_priority"),
        properties=_others(text, properties, "celeriac" in pieces),
    )


def _text(value: object) -> str | None:
    """Text that every store takes; not half of a surrogate pair."""
    if not isinstance(value, str):
        return None
    try:
        value.encode()
    except UnicodeEncodeError:
        return None
    return value


def _whole(value: object) -> int:
    return value if type(value) is int else 0


def _mark(value: object) -> tuple[int, float | None, int, int, int] | None:
    if not isinstance(value, list) or len(value) != _MARK_PARTS or value[0] != 1:
        return None
    eta, counts = value[1], value[2:]
    if eta is not None and (type(eta) not in (int, float) or not -_ETA_MAX <= eta <= _ETA_MAX):
        return None  # nor NaN, which is not between any two numbers
    if not all(type(count) is int and count >= 0 for count in counts):
        return None
    deliveries, crashes, history = (min(count, COUNT_MAX) for count in counts)
    return 1, None if eta is None else float(eta), deliveries, crashes, history


def _body(value: object, encoding: object) -> bytes:
    if value is None:
        return b""
    if not isinstance(value, str):
        raise DecodeError(f"the body in the envelope is a JSON {type(value).__name__}, not text")
    try:
        if encoding == "base64":
            return b64decode(value, validate=True)
        if encoding in _PLAIN_TEXT:
            return value.encode()
    except ValueError as exc:
        raise DecodeError(f"the body in the envelope is no {encoding or 'text'}: {exc}") from None
    raise DecodeError(f"the body in the envelope is encoded as {str(encoding)[:_SHOWN_MAX]!r}, which is unknown")


def _others(text: bytes, properties: Mapping[str, bytes], ours: bool) -> bytes:
    """The caller's own properties: in an envelope of ours, all that stands behind the tag; else what is not Celery's."""
    names = list(properties)
    if ours and "delivery_tag" in names:
        cut = names.index("delivery_tag")
        found = _TAG.search(text)
        if found is not None and _CELERYS.issuperset(names[:cut]) and RESERVED.isdisjoint(names[cut + 1 :]):
            return b"{" + text[found.end() :] if cut + 1 < len(names) else b""
    others = [
        _encode(name) + b": " + piece
        for name, piece in properties.items()
        if name not in _CELERYS or (name == "delivery_mode" and piece != b"2")
    ]
    return b"{" + b", ".join(others) + b"}" if others else b""
