"""Header tables and the JSON text that stands for them in a `Message`.

What JSON lacks and a table has (moments, decimals, bytes) is a typed value in the text, as in extended JSON. Typed
values that a table would change (a moment with a fraction of a second, or in another zone) stay the mappings they are
in the text, so that they come back as they were.
"""

from __future__ import annotations

import json
import math
from base64 import b64decode, b64encode
from collections.abc import Mapping
from datetime import datetime, timezone
from decimal import Decimal
from typing import Any

import msgspec

from celeriac.model.errors import DecodeError, EncodeError
from celeriac.model.iso import parse_iso
from celeriac.wire.amqp.fields import encode_table
from celeriac.wire.extended_json import TYPE_MARK

DELIVERY_COUNT = "x-delivery-count"
DEATHS = "x-death"
_TYPED = {"__type__", "__value__"}
_LENGTH_BYTES = 4

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder().decode


def entries_of(headers: bytes) -> bytes:
    """The entries of the table that says what these headers, a JSON object, say; without the table's length.

    Raises DecodeError for what is no JSON object, EncodeError naming the header that no table can hold.
    """
    if not headers:
        return b""
    told = _told(headers)
    if TYPE_MARK in headers:
        try:
            told = {name: _lowered(value) for name, value in told.items()}
        except RecursionError:
            raise EncodeError("headers are nested too deeply") from None
    return encode_table(told)[_LENGTH_BYTES:]


def _told(headers: bytes) -> dict[str, Any]:
    try:
        told = _decode(headers)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        try:
            told = json.loads(headers)  # bare NaN, which Python's writers send
        except (ValueError, RecursionError) as exc:
            raise DecodeError(f"headers are not JSON: {exc}") from None
    if told is None:
        return {}
    if not isinstance(told, dict):
        raise DecodeError(f"headers are a JSON {type(told).__name__}, not an object")
    return told


def _lowered(value: Any) -> Any:
    """The value with the typed ones in it as those of a table, where that loses nothing."""
    if isinstance(value, list):
        return [_lowered(one) for one in value]
    if not isinstance(value, dict):
        return value
    if value.keys() == _TYPED:
        return _untyped(value)
    return {name: _lowered(one) for name, one in value.items()}


def _untyped(value: Mapping[str, Any]) -> Any:
    kind, text = value["__type__"], value["__value__"]
    if not isinstance(text, str):
        return value
    found: Any = None
    try:
        if kind == "bytes":
            return text.encode()
        if kind == "base64":
            return b64decode(text.encode("ascii"), validate=True)
        if kind == "datetime":
            found = parse_iso(text)
        elif kind == "decimal":
            found = Decimal(text)
        again = _typed(found)["__value__"] if found is not None and encode_table({"": found}) else None
    except (ValueError, ArithmeticError, TypeError, DecodeError, EncodeError):
        return value
    whole = not isinstance(found, datetime) or (found.tzinfo is not None and not found.microsecond)
    return found if again == text and whole else value


def in_one_order(headers: bytes) -> bytes:
    """The same for all headers that differ in their order alone: a server sorts those of a message that it moves."""
    return b",".join(sorted(headers[1:-1].split(b",")))


def text_of(table: Mapping[str, Any]) -> bytes:
    """The JSON text of a table's headers."""
    if _is_plain(table):
        return _encode(table)
    return json.dumps(_raised(table), ensure_ascii=False, separators=(",", ":")).encode()


def _is_plain(value: Any) -> bool:
    """Whether JSON holds it as it is."""
    kind = type(value)
    if kind is str or kind is int or value is None or kind is bool:
        return True
    if kind is dict:
        return all(map(_is_plain, value.values()))
    if kind is list:
        return all(map(_is_plain, value))
    return kind is float and math.isfinite(value)


def _raised(value: Any) -> Any:
    """The value with what JSON lacks as typed values."""
    if isinstance(value, dict):
        return {name: _raised(one) for name, one in value.items()}
    if isinstance(value, list):
        return [_raised(one) for one in value]
    return _typed(value) if isinstance(value, (datetime, Decimal, bytes)) else value


def _typed(value: datetime | Decimal | bytes) -> dict[str, str]:
    if isinstance(value, datetime):
        zoned = value if value.tzinfo is None else value.astimezone(timezone.utc)
        return {"__type__": "datetime", "__value__": zoned.isoformat()}
    if isinstance(value, Decimal):
        return {"__type__": "decimal", "__value__": str(value)}
    try:
        return {"__type__": "bytes", "__value__": value.decode()}
    except UnicodeDecodeError:
        return {"__type__": "base64", "__value__": b64encode(value).decode("ascii")}
