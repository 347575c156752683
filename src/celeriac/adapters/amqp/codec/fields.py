"""Field tables: the typed mappings in which AMQP carries headers and arguments."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from struct import Struct, error
from typing import Any

from celeriac._core.model.errors import EncodeError
from celeriac.adapters.amqp.codec.errors import ProtocolError

DEPTH_MAX = 64
"""Maximum nesting of tables and arrays, as protection against stack exhaustion."""
SHORT_BYTES_MAX = 255
"""Maximum size of a short string, whose length is stored in one byte."""

_INT32_LIMIT = 1 << 31
_INT64_LIMIT = 1 << 63
_SCALE_MAX = 255
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)

_U32 = Struct(">I")
_I32 = Struct(">i")
_I64 = Struct(">q")
_U64 = Struct(">Q")
_F64 = Struct(">d")
_DECIMAL = Struct(">Bi")
_pack_u32 = _U32.pack
_u32_at = _U32.unpack_from


# ------------------------------------------------------------------------------------------------------ writing


def encode_short_string(name: str, text: str) -> bytes:
    """Encode a length-prefixed short string.

    Raises:
        EncodeError: `text` exceeds 255 bytes or is not valid Unicode. The message names the field `name`.
    """
    try:
        data = text.encode()
    except UnicodeEncodeError:
        raise EncodeError(f"{name} is not valid Unicode: {text!r}") from None
    if len(data) > SHORT_BYTES_MAX:
        raise EncodeError(f"{name} is {len(data)} bytes long, and AMQP allows {SHORT_BYTES_MAX}: {text[:40]!r}...")
    return bytes((len(data),)) + data


def encode_table(table: Mapping[str, Any]) -> bytes:
    """Encode a field table with its four-byte length prefix, using the type tags that most clients understand.

    Raises:
        EncodeError: An entry cannot be represented. The message names it.
    """
    return _encode_table(table, 0)


def _encode_table(table: Mapping[str, Any], depth: int) -> bytes:
    if depth > DEPTH_MAX:
        raise EncodeError(f"the value is nested more than {DEPTH_MAX} levels deep")
    pieces = [b""]
    for name, value in table.items():
        pieces.append(encode_short_string("the name", name))
        try:
            pieces.append(_encode_value(value, depth))
        except EncodeError as exc:
            raise EncodeError(f"[{name!r}]{_path_separator(exc)}{exc}") from exc.__cause__
    data = b"".join(pieces)
    return _pack_u32(len(data)) + data


def _path_separator(exc: EncodeError) -> str:
    """Return what goes between a key and the error from its value, to form a path such as ``['a']['b']: reason``."""
    return "" if str(exc).startswith("[") else ": "


def _encode_value(value: object, depth: int) -> bytes:
    encode = _ENCODERS.get(type(value))
    if encode is not None:
        return encode(value)

    if isinstance(value, Mapping):
        return b"F" + _encode_table(value, depth + 1)
    if isinstance(value, (list, tuple)):
        if depth >= DEPTH_MAX:
            raise EncodeError(f"the value is nested more than {DEPTH_MAX} levels deep")
        data = b"".join([_encode_value(one, depth + 1) for one in value])
        return b"A" + _pack_u32(len(data)) + data

    for kind in (str, bool, int, float, bytes, datetime, Decimal):
        if isinstance(value, kind):  # a subclass, such as a member of an enumeration
            return _ENCODERS[kind](value)
    raise EncodeError(f"AMQP cannot encode a value of type {type(value).__name__}")


def _encode_text(value: str) -> bytes:
    try:
        data = value.encode()
    except UnicodeEncodeError:
        raise EncodeError(f"the value is not valid Unicode: {value[:40]!r}") from None
    return b"S" + _pack_u32(len(data)) + data


def _encode_int(value: int) -> bytes:
    if -_INT32_LIMIT < value < _INT32_LIMIT:
        return b"I" + _I32.pack(value)
    if -_INT64_LIMIT <= value < _INT64_LIMIT:
        return b"L" + _I64.pack(value)
    raise EncodeError(f"{str(value)[:40]} does not fit into 64 bits")


def _encode_timestamp(value: datetime) -> bytes:
    aware = value if value.tzinfo is not None else value.replace(tzinfo=timezone.utc)
    seconds = (aware - _EPOCH) // timedelta(seconds=1)
    if seconds < 0:
        raise EncodeError(f"{value} is before 1970")
    return b"T" + _U64.pack(seconds)


def _encode_decimal(value: Decimal) -> bytes:
    sign, digits, exponent = value.as_tuple()
    if not isinstance(exponent, int) or not -_SCALE_MAX <= exponent <= 0:
        raise EncodeError(f"{value} cannot be represented as an AMQP decimal")
    number = int("".join(map(str, digits)) or "0")
    # `sign` is 1 for a negative value, whose magnitude may be larger by one in a signed 32-bit integer.
    if number - sign >= _INT32_LIMIT:
        raise EncodeError(f"{value} has too many digits")
    return b"D" + _DECIMAL.pack(-exponent, -number if sign else number)


_ENCODERS: Mapping[type, Callable[[Any], bytes]] = {
    str: _encode_text,
    bool: lambda value: b"t\x01" if value else b"t\x00",
    int: _encode_int,
    type(None): lambda _: b"V",
    float: lambda value: b"d" + _F64.pack(value),
    bytes: lambda value: b"x" + _pack_u32(len(value)) + value,
    datetime: _encode_timestamp,
    Decimal: _encode_decimal,
}


# ------------------------------------------------------------------------------------------------------ reading


def decode_table(data: bytes, at: int = 0) -> tuple[dict[str, Any], int]:
    """Decode the field table whose length prefix is at offset `at`, and return it with its end offset.

    If a name occurs twice, the last value wins. The result can always be encoded again: strings that are not UTF-8
    become bytes, timestamps become aware datetimes (integers after the year 9999), and invalid UTF-8 is dropped from
    names.

    Raises:
        ProtocolError: The table is malformed.
    """
    try:
        return _decode_table(data, at, len(data), 0)
    except (IndexError, error) as exc:
        raise ProtocolError(f"a field table cannot be read: {exc}") from None


def _decode_table(data: bytes, at: int, limit: int, depth: int) -> tuple[dict[str, Any], int]:
    at, end = _container_bounds(data, at, limit, depth)
    table: dict[str, Any] = {}
    while at < end:
        # An entry is the name's length in one byte, the name, a type tag and the value.
        # {"id": "a"} is b"\x02id" + b"S" + b"\x00\x00\x00\x01a".
        start = at + 1
        at = start + data[at]
        name = data[start:at].decode("utf-8", "ignore")
        tag = data[at]
        at += 1

        if tag == _TEXT:
            start = at + 4
            at = start + _u32_at(data, at)[0]
            table[name] = _decode_text(data[start:at])
        elif tag == _VOID:
            table[name] = None
        else:
            table[name], at = _decode_value(data, at, tag, end, depth)

        if at > end:
            raise ProtocolError("an entry of a field table is longer than the table")
    return table, end


def _container_bounds(data: bytes, at: int, limit: int, depth: int) -> tuple[int, int]:
    """Return the start and end offsets of the table or array whose length prefix is at `at`."""
    start = at + 4
    end = start + int(_u32_at(data, at)[0])
    if end > limit:
        raise ProtocolError("a field table is longer than the data that contains it")
    if depth > DEPTH_MAX:
        raise ProtocolError(f"field tables are nested more than {DEPTH_MAX} levels deep")
    return start, end


def _decode_text(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _decode_value(data: bytes, at: int, tag: int, limit: int, depth: int) -> tuple[Any, int]:
    """Decode the value of type `tag` at `at` and return it with its end offset, which the caller checks against
    `limit`.
    """
    fixed = _FIXED.get(tag)
    if fixed is not None:
        return fixed.unpack_from(data, at)[0], at + fixed.size

    if tag in (_TEXT, _BYTES):
        start = at + 4
        end = start + _u32_at(data, at)[0]
        return (_decode_text(data[start:end]) if tag == _TEXT else data[start:end]), end

    if tag == _TABLE:
        return _decode_table(data, at, limit, depth + 1)
    if tag == _ARRAY:
        return _decode_array(data, at, limit, depth + 1)

    if tag == _VOID:
        return None, at
    if tag == _TIMESTAMP:
        return _decode_timestamp(_U64.unpack_from(data, at)[0]), at + 8
    if tag == _DECIMAL_TAG:
        scale, number = _DECIMAL.unpack_from(data, at)
        return Decimal(number).scaleb(-scale), at + _DECIMAL.size
    raise ProtocolError(f"a field table holds a value of the unknown type {bytes((tag,))!r}")


def _decode_array(data: bytes, at: int, limit: int, depth: int) -> tuple[list[Any], int]:
    at, end = _container_bounds(data, at, limit, depth)
    values: list[Any] = []
    while at < end:
        value, at = _decode_value(data, at + 1, data[at], end, depth)
        if at > end:
            raise ProtocolError("an entry of an array is longer than the array")
        values.append(value)
    return values, end


def _decode_timestamp(seconds: int) -> datetime | int:
    try:
        return _EPOCH + timedelta(seconds=seconds)
    except OverflowError:
        return min(seconds, _INT64_LIMIT - 1)


_FIXED: Mapping[int, Struct] = {
    ord("t"): Struct(">?"),
    ord("b"): Struct(">b"),
    ord("B"): Struct(">B"),
    ord("s"): Struct(">h"),
    ord("u"): Struct(">H"),
    ord("I"): _I32,
    ord("i"): _U32,
    ord("l"): _I64,
    ord("L"): _I64,
    ord("f"): Struct(">f"),
    ord("d"): _F64,
}
_TEXT, _VOID, _BYTES, _TABLE, _ARRAY, _TIMESTAMP, _DECIMAL_TAG = map(ord, "SVxFATD")
VALUE_BYTES = {_VOID: 0, _TIMESTAMP: 8, _DECIMAL_TAG: _DECIMAL.size} | {tag: each.size for tag, each in _FIXED.items()}
"""The size of the values that have no length prefix, by their type tag."""
