"""Argument parsing for the methods that carry a message: basic.deliver, basic.get-ok and basic.return."""

from __future__ import annotations

from struct import Struct

from celeriac.adapters.amqp.codec.errors import ProtocolError

TAG_BYTES = 9
"""Size of a delivery tag and the flag byte that follows it."""

tag_at = Struct(">QB").unpack_from
_count_at = Struct(">I").unpack_from
_code_at = Struct(">H").unpack_from


def decode_short_string(raw: bytes) -> str:
    """Decode a short string, replacing invalid UTF-8."""
    return raw.decode("utf-8", "replace")


def _read_short_strings(raw: bytes, at: int, count: int) -> tuple[tuple[str, ...], int]:
    """Read `count` short strings at offset `at` and return them with their end offset."""
    found: list[str] = []
    for _ in range(count):
        start = at + 1
        if start > len(raw):
            raise ProtocolError("a method frame is truncated")
        at = start + raw[at]
        found.append(decode_short_string(raw[start:at]))
    if at > len(raw):
        raise ProtocolError("a string is longer than the method that contains it")
    return tuple(found), at


def parse_destination(raw: bytes) -> tuple[str, str]:
    """Parse an exchange name and a routing key. Raises ProtocolError."""
    (exchange, key), end = _read_short_strings(raw, 0, 2)
    if end != len(raw):
        raise ProtocolError("unexpected bytes follow the routing key")
    return exchange, key


def parse_get_ok(payload: bytes) -> tuple[int, bool, str, str, int]:
    """Parse basic.get-ok into (delivery tag, redelivered, exchange, routing key, messages left). Raises ProtocolError."""
    at = 4 + TAG_BYTES
    if len(payload) < at:
        raise ProtocolError("a basic.get-ok is truncated")
    tag, redelivered = tag_at(payload, 4)
    (exchange, key), end = _read_short_strings(payload, at, 2)
    if len(payload) != end + 4:
        raise ProtocolError("a basic.get-ok does not end with a message count")
    return tag, redelivered != 0, exchange, key, _count_at(payload, end)[0]


def parse_return(payload: bytes) -> tuple[int, str, str, str]:
    """Parse basic.return into (reply code, reply text, exchange, routing key). Raises ProtocolError."""
    at = 4 + 2
    if len(payload) < at:
        raise ProtocolError("a basic.return is truncated")
    (text, exchange, key), end = _read_short_strings(payload, at, 3)
    if end != len(payload):
        raise ProtocolError("unexpected bytes follow the routing key")
    return _code_at(payload, 4)[0], text, exchange, key
