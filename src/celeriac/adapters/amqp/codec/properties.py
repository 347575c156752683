"""Encoding and decoding of the message properties in a content header.

The payload of a content header has the class id, an unused weight, the size of the body, 16 flags that say which
properties are present, and then the values of those properties. `decode_properties` takes that whole payload, whereas
`encode_properties` returns only the flags and the values.
"""

from __future__ import annotations

import struct as layout
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from celeriac._core.model.errors import EncodeError
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import decode_table, encode_short_string

_HEAD = layout.Struct(">HHQH")
"""Class, weight, body size, flags."""
_CLASS_BASIC = 60
_BYTE_MAX = 255
_TIMESTAMP_MAX = (1 << 64) - 1

_CONTENT_TYPE = 1 << 15
_CONTENT_ENCODING = 1 << 14
_HEADERS = 1 << 13
_DELIVERY_MODE = 1 << 12
_PRIORITY = 1 << 11
_CORRELATION_ID = 1 << 10
_REPLY_TO = 1 << 9
_EXPIRATION = 1 << 8
_MESSAGE_ID = 1 << 7
_TIMESTAMP = 1 << 6
_TYPE = 1 << 5
_USER_ID = 1 << 4
_APP_ID = 1 << 3
_CLUSTER_ID = 1 << 2
_UNKNOWN = 0b11
"""Flag bits that must be clear: there are no further properties and no second flags field."""


class Properties(Struct, frozen=True, gc=False):
    """The AMQP properties of a message. An empty string or None means that the property is absent."""

    content_type: str = ""
    content_encoding: str = ""
    headers: bytes = b""
    """The encoded field table as received, including its length prefix, or b"" if absent."""
    delivery_mode: int | None = None
    priority: int | None = None
    correlation_id: str = ""
    reply_to: str = ""
    expiration: str = ""
    message_id: str = ""
    timestamp: int | None = None
    """POSIX seconds."""
    type: str = ""
    user_id: str = ""
    app_id: str = ""
    cluster_id: str = ""

    def table(self) -> dict[str, Any]:
        """Decode the headers. Raises ProtocolError."""
        if not self.headers:
            return {}
        table, end = decode_table(self.headers)
        if end != len(self.headers):
            raise ProtocolError("unexpected bytes follow the header table")
        return table


_TEXTS_BEFORE = ((_CONTENT_TYPE, "content_type"), (_CONTENT_ENCODING, "content_encoding"))
_TEXTS_BETWEEN = (
    (_CORRELATION_ID, "correlation_id"),
    (_REPLY_TO, "reply_to"),
    (_EXPIRATION, "expiration"),
    (_MESSAGE_ID, "message_id"),
)
_TEXTS_AFTER = ((_TYPE, "type"), (_USER_ID, "user_id"), (_APP_ID, "app_id"), (_CLUSTER_ID, "cluster_id"))


def encode_properties(properties: Properties) -> bytes:
    """Encode the flags and values that end a content header. Raises EncodeError, naming the invalid property."""
    flags = 0
    pieces = [b"", b""]

    def texts(fields: tuple[tuple[int, str], ...]) -> None:
        nonlocal flags
        for flag, name in fields:
            text = getattr(properties, name)
            if text:
                flags |= flag
                pieces.append(encode_short_string(name, text))

    # AMQP fixes the order of the values. The flags only say which of them are present.
    texts(_TEXTS_BEFORE)
    if properties.headers:
        flags |= _HEADERS
        pieces.append(properties.headers)
    for flag, name in ((_DELIVERY_MODE, "delivery_mode"), (_PRIORITY, "priority")):
        number = getattr(properties, name)
        if number is not None:
            flags |= flag
            pieces.append(_encode_number(name, number, _BYTE_MAX, 1))

    texts(_TEXTS_BETWEEN)
    if properties.timestamp is not None:
        flags |= _TIMESTAMP
        pieces.append(_encode_number("timestamp", properties.timestamp, _TIMESTAMP_MAX, 8))
    texts(_TEXTS_AFTER)

    pieces[0] = flags.to_bytes(2, "big")
    return b"".join(pieces)


def _encode_number(name: str, number: int, most: int, size_bytes: int) -> bytes:
    if not 0 <= number <= most:
        raise EncodeError(f"{name} is {number!r}; AMQP allows 0 to {most}")
    return int(number).to_bytes(size_bytes, "big")


def decode_properties(header: bytes) -> tuple[int, Properties]:
    """Decode a content header into the body size and the properties, dropping invalid UTF-8 from strings.

    Raises:
        ProtocolError: The header is malformed.
    """
    try:
        kind, _, size, flags = _HEAD.unpack_from(header)
        if kind != _CLASS_BASIC or flags & _UNKNOWN:
            raise ProtocolError("a content header is not a valid message header")
        found, end = _decode_values(header, flags)
    except (IndexError, layout.error) as exc:
        raise ProtocolError(f"a content header cannot be read: {exc}") from None
    if end != len(header):
        raise ProtocolError(f"a content header is {len(header)} bytes long, and its properties end at {end}")
    return size, Properties(**found)


def ends_with_correlation_id(header: bytes) -> bool:
    """Return whether the correlation id is the last property of a valid content header."""
    flags: int = _HEAD.unpack_from(header)[-1]
    # Later properties have lower bits. The remainder keeps the bit of the correlation id and all lower ones.
    return flags % (2 * _CORRELATION_ID) == _CORRELATION_ID


def _decode_values(header: bytes, flags: int) -> tuple[Mapping[str, Any], int]:
    """Decode the properties selected by `flags` and return them with their end offset."""
    at = _HEAD.size
    found: dict[str, Any] = {}

    def texts(fields: tuple[tuple[int, str], ...]) -> None:
        nonlocal at
        for flag, name in fields:
            if flags & flag:
                start = at + 1
                at = start + header[at]
                found[name] = header[start:at].decode("utf-8", "ignore")

    texts(_TEXTS_BEFORE)
    if flags & _HEADERS:
        start = at
        at += 4 + int.from_bytes(header[at : at + 4], "big")
        found["headers"] = header[start:at]

    if flags & _DELIVERY_MODE:
        found["delivery_mode"] = header[at]
        at += 1
    if flags & _PRIORITY:
        found["priority"] = header[at]
        at += 1

    texts(_TEXTS_BETWEEN)
    if flags & _TIMESTAMP:
        found["timestamp"] = int.from_bytes(header[at : at + 8], "big")
        at += 8
    texts(_TEXTS_AFTER)
    return found, at
