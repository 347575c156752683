"""The fields of a message envelope, and a lenient parser for envelopes written by other clients.

An envelope has the members ``body``, ``content-type``, ``content-encoding``, ``headers`` and ``properties``. Celeriac
adds the envelope marker: ``"celeriac": [1, <ETA or null>, <deliveries>, <crashes>, <run history>]``.

`celeriac._core.wire.envelope` writes envelopes and reads the usual ones with a strict decoder. It falls back on
`parse_envelope_lenient`, which tolerates missing members and most values of a wrong type.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Mapping
from typing import Union

import msgspec
from msgspec import Raw, Struct

from celeriac._core.model.errors import DecodeError
from celeriac._core.wire.headers import decode_mapping
from celeriac._core.wire.protocol1 import eta_in
from celeriac._core.wire.serialization.json import decode
from celeriac._core.wire.serialization.serializers import NODE_DECOMPRESSED_MAX, load_body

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
"""Properties reserved for the broker. Overriding them would misroute a message or make it unreadable."""

_SHOWN_MAX = 80
_TAG = re.compile(rb'"delivery_tag": ?"[^"\\\\]*"(?:, ?|(?=}))')
"""Matches the property ``"delivery_tag": "t1"``, with the comma after it if there is one."""
_STANDARD_PROPERTIES = RESERVED | {"correlation_id", "delivery_mode"}
_PLAIN_TEXT = (None, "", "utf-8", "utf8")
_MARK_PARTS = 5
_ETA_MAX = 1e300
"""Upper bound for an ETA; much larger integers overflow a float."""
COUNT_MAX = (1 << 31) - 1
"""Counts in a marker are capped at this value, so that they fit wherever they are stored."""
_NODE_SAFE_SERIALIZERS = ("json", "msgpack", "yaml")
"""Serializers that are safe to decode in a process that runs no tasks."""
_YAML_MAX = 256 * 1024
"""Larger YAML bodies are not inspected, because parsing blocks a node for seconds per megabyte."""

_encode = msgspec.json.Encoder().encode


class EnvelopeFields(Struct, frozen=True, gc=False):
    """The raw fields of an envelope."""

    body: bytes
    content_type: str
    content_encoding: str
    headers: bytes
    marker: tuple[int, Union[float, None], int, int, int] | None
    """The marker as (version, ETA, deliveries, crashes, run history), or None if the envelope has no valid one."""
    correlation_id: str
    reply_to: str
    priority: int
    exchange: str
    routing_key: str
    redelivered: bool
    task: str | None
    """The property ``celeriac_task``, which takes precedence over the header."""
    id: str | None
    """The property ``celeriac_id``, which takes precedence over the header."""
    given: Union[int, str, None]
    """The property ``celeriac_priority``, which has a priority that `priority` cannot express.

    That is a name such as ``high``, or an explicit 0, because 0 in `priority` means that none was given.
    """
    properties: bytes = b""
    """The custom properties as a JSON object, or empty if there are none."""


class IdentityHeaders(Struct, frozen=True, gc=False):
    """The headers that identify a message: task name, id and ETA."""

    task: Union[str, None] = None
    id: Union[str, None] = None
    eta: Union[str, None] = None


decode_names = msgspec.json.Decoder(IdentityHeaders).decode
"""Decode `IdentityHeaders`. Raises msgspec's errors unless the input is a JSON object with string values for them."""
_decode_members = msgspec.json.Decoder(dict[str, Raw]).decode


def identity_from_headers(headers: bytes) -> tuple[str | None, str | None, str | None]:
    """Return the task name, id and ETA from headers. Each is None if it is missing or not a string."""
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


def identity_from_body(
    headers: bytes, body: bytes, content_type: str, content_encoding: str
) -> tuple[str | None, str | None, float | None]:
    """Return the task name, id and ETA (POSIX seconds) from the body of a protocol 1 message.

    In Celery's protocol 1 these are not in the headers. All are None if the body is invalid, or if only a child process
    may decode it, because it is too large or its serializer is not safe for a node.
    """
    try:
        compression = decode_mapping("headers", headers).get("compression")
        most = _YAML_MAX if "yaml" in content_type else NODE_DECOMPRESSED_MAX
        if most == _YAML_MAX and len(body) > most:
            return None, None, None

        fields = load_body(body, content_type, content_encoding, _text(compression), _NODE_SAFE_SERIALIZERS, most)
        if isinstance(fields, dict):
            return _text(fields.get("task")), _text(fields.get("id")), eta_in(fields)
    except DecodeError:
        pass
    return None, None, None


def parse_envelope_lenient(raw: bytes) -> EnvelopeFields | str:
    """Leniently parse an envelope from any client. Return its fields, or an error message if it is unreadable."""
    try:
        pieces = split_json_object(raw, "the envelope")
        return _parts(pieces)
    except DecodeError as exc:
        return str(exc)


def split_json_object(data: bytes, what: str) -> Mapping[str, bytes]:
    """Split a JSON object into its members' raw JSON. Raise `DecodeError`, naming `what`, if it is invalid."""
    try:
        return {name: bytes(piece) for name, piece in _decode_members(data).items()}
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        pass  # bare NaN and lone surrogates are not strict JSON, but Python's writers send them
    try:
        return _split_lenient(data.decode("utf-8"), what)
    except RecursionError:
        raise DecodeError(f"{what} is nested too deeply") from None
    except ValueError as exc:
        raise DecodeError(f"{what} is not JSON: {exc}") from None


_read_value = json.JSONDecoder().raw_decode
_blanks = re.compile(r"[ \t\n\r]*").match


def _split_lenient(text: str, what: str) -> dict[str, bytes]:
    """Split a JSON object with the standard library's parser. May raise `ValueError` or `DecodeError`."""
    start = _skip_whitespace(text, 0)
    value, end = _read_value(text, start)
    if not isinstance(value, dict):
        raise DecodeError(f"{what} is a JSON {type(value).__name__}, not an object")
    if _skip_whitespace(text, end) != len(text):
        raise ValueError("extra data after the object")

    # The text is known to be a valid object, so the loop need not check its punctuation.
    members: dict[str, bytes] = {}
    at = _skip_whitespace(text, start + 1)
    while text[at] == '"':
        name, end = _read_value(text, at)
        at = _skip_whitespace(text, _skip_whitespace(text, end) + 1)
        _, end = _read_value(text, at)
        members[name] = text[at:end].encode()
        at = _skip_whitespace(text, end)
        if text[at] == ",":
            at = _skip_whitespace(text, at + 1)
    return members


def _skip_whitespace(text: str, at: int) -> int:
    """Return the index of the first non-whitespace character at or after `at`."""
    found = _blanks(text, at)
    return found.end() if found else at


def _parts(pieces: Mapping[str, bytes]) -> EnvelopeFields:
    text = pieces.get("properties", b"null")
    properties = split_json_object(text, "the field 'properties' of the envelope") if text != b"null" else {}
    sent = {name: decode(piece) for name, piece in properties.items() if name in _STANDARD_PROPERTIES}

    info = sent.get("delivery_info")
    if not isinstance(info, dict):
        info = {}
    number = sent.get("priority")
    headers = pieces.get("headers", b"null")

    return EnvelopeFields(
        body=_body(decode(pieces.get("body", b'""')), sent.get("body_encoding")),
        content_type=_text(decode(pieces.get("content-type", b"null"))) or "application/json",
        content_encoding=_text(decode(pieces.get("content-encoding", b"null"))) or "utf-8",
        headers=b"{}" if headers == b"null" else headers,
        marker=_parse_marker(decode(pieces.get("celeriac", b"null"))),
        correlation_id=_text(sent.get("correlation_id")) or "",
        reply_to=_text(sent.get("reply_to")) or "",
        priority=_int_or_zero(info.get("priority") if number is None else number),
        exchange=_text(info.get("exchange")) or "",
        routing_key=_text(info.get("routing_key")) or "",
        redelivered=info.get("redelivered") is True,
        task=_text(sent.get("celeriac_task")),
        id=_text(sent.get("celeriac_id")),
        given=sent.get("celeriac_priority"),
        properties=custom_properties(text, properties, ours="celeriac" in pieces),
    )


def _text(value: object) -> str | None:
    """Return the value if it is a string without lone surrogates, which stores reject. Otherwise return None."""
    if not isinstance(value, str):
        return None
    try:
        value.encode()
    except UnicodeEncodeError:
        return None
    return value


def _int_or_zero(value: object) -> int:
    return value if type(value) is int else 0


def _parse_marker(value: object) -> tuple[int, float | None, int, int, int] | None:
    if not isinstance(value, list) or len(value) != _MARK_PARTS or value[0] != 1:
        return None
    _, eta, *counts = value
    if eta is not None and (type(eta) not in (int, float) or not -_ETA_MAX <= eta <= _ETA_MAX):
        return None  # also NaN, which fails every comparison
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
        raise DecodeError(f"the body in the envelope is not valid {encoding or 'text'}: {exc}") from None
    raise DecodeError(f"the body in the envelope is encoded as {str(encoding)[:_SHOWN_MAX]!r}, which is unknown")


def custom_properties(text: bytes, properties: Mapping[str, bytes], ours: bool) -> bytes:
    """Return the custom properties: those after the delivery tag in Celeriac's envelopes, else all non-Celery ones.

    `text` is the JSON object of all properties, `properties` are its members, and `ours` says that the envelope has a
    marker. `encode_envelope` writes the custom properties last, so they can be cut out byte for byte. If another
    program has reordered the members, they are picked by name instead.
    """
    names = list(properties)
    if ours and "delivery_tag" in names:
        cut = names.index("delivery_tag")
        found = _TAG.search(text)
        # The order is intact if only standard properties precede the tag, and no reserved one follows it.
        if found is not None and _STANDARD_PROPERTIES.issuperset(names[:cut]) and RESERVED.isdisjoint(names[cut + 1 :]):
            return b"{" + text[found.end() :] if cut + 1 < len(names) else b""
    # Celery's usual delivery mode is 2, persistent. Any other is kept as a custom property.
    others = [
        _encode(name) + b": " + piece
        for name, piece in properties.items()
        if name not in _STANDARD_PROPERTIES or (name == "delivery_mode" and piece != b"2")
    ]
    return b"{" + b", ".join(others) + b"}" if others else b""
