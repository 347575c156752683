"""MessagePack. The codes are those of its specification."""

from __future__ import annotations

import struct
from datetime import datetime, timedelta, timezone
from typing import Any

from ._plain import EncodeHook, simplify
from ._readers import Undecoded, validator
from ._scalars import Mode, Source
from ._values import DecodeError, Raw

_MODE = Mode(Source.MSGPACK)
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_BYTE = [bytes([number]) for number in range(256)]

_FIX_MAP = 0x80
_FIX_ARRAY = 0x90
_FIX_STR = 0xA0
_NIL = 0xC0
_FALSE = 0xC2
_TRUE = 0xC3
_BIN_8 = 0xC4
_EXT_8 = 0xC7
_FLOAT_32 = 0xCA
_FLOAT_64 = 0xCB
_UINT_8 = 0xCC
_INT_8 = 0xD0
_FIX_EXT_1 = 0xD4
_FIX_EXT_4 = 0xD6
_FIX_EXT_8 = 0xD7
_STR_8 = 0xD9
_ARRAY_16 = 0xDC
_MAP_16 = 0xDE
_NEGATIVE = 0xE0
_TIMESTAMP = b"\xff"
_SECONDS_BITS = 34
"""In a timestamp of eight bytes. The other bits are nanoseconds."""

_CONSTANTS = {_NIL: None, _FALSE: False, _TRUE: True}
_NUMBERS = {_FLOAT_32 + offset: struct.Struct(">" + letter) for offset, letter in enumerate("fdBHIQbhiq")}


def _long_header(code_16: int, size: int) -> bytes:
    """Return the header with a size of two bytes, or that with four, which has the next code."""
    return struct.pack(">BH", code_16, size) if size < 1 << 16 else struct.pack(">BI", code_16 + 1, size)


def _header(code_8: int, size: int) -> bytes:
    return struct.pack("BB", code_8, size) if size < 1 << 8 else _long_header(code_8 + 1, size)


def _container_header(fix_code: int, code_16: int, size: int) -> bytes:
    return _BYTE[fix_code + size] if size < 16 else _long_header(code_16, size)


def _integer(number: int) -> bytes:
    if -32 <= number < 128:
        return _BYTE[number]
    bits = (~number).bit_length() + 1 if number < 0 else number.bit_length()
    if bits > 64:
        raise OverflowError("MessagePack has only the integers from -2**63 to 2**64 - 1")
    doublings = (bits > 8) + (bits > 16) + (bits > 32)
    code = (_INT_8 if number < 0 else _UINT_8) + doublings
    return _BYTE[code] + _NUMBERS[code].pack(number)


def _timestamp(moment: datetime) -> bytes:
    seconds, rest = divmod(moment - _EPOCH, timedelta(seconds=1))
    nanoseconds = rest.microseconds * 1000
    if seconds >> _SECONDS_BITS:
        return _header(_EXT_8, 12) + _TIMESTAMP + struct.pack(">Iq", nanoseconds, seconds)
    both = nanoseconds << _SECONDS_BITS | seconds
    if both >> 32:
        return _BYTE[_FIX_EXT_8] + _TIMESTAMP + both.to_bytes(8, "big")
    return _BYTE[_FIX_EXT_4] + _TIMESTAMP + both.to_bytes(4, "big")


class Encoder:
    """Writes MessagePack.

    Args:
        enc_hook: Returns a replacement for an object that cannot be encoded.
    """

    def __init__(self, *, enc_hook: EncodeHook = None) -> None:
        self._enc_hook = enc_hook

    def encode(self, value: Any) -> bytes:
        """Return a value as MessagePack. Raises TypeError or OverflowError if a part of it cannot be encoded."""
        parts: list[bytes] = []
        self._write(value, parts)
        return b"".join(parts)

    def _write(self, value: Any, parts: list[bytes]) -> None:
        cls = type(value)
        if cls is str:
            data = value.encode()
            parts.append(_BYTE[_FIX_STR + len(data)] if len(data) < 32 else _header(_STR_8, len(data)))
            parts.append(data)
        elif value is None:
            parts.append(_BYTE[_NIL])
        elif cls is bool:
            parts.append(_BYTE[_FALSE + value])
        elif cls is int:
            parts.append(_integer(value))
        elif cls is float:
            parts.append(struct.pack(">Bd", _FLOAT_64, value))
        elif cls is list or cls is tuple:
            parts.append(_container_header(_FIX_ARRAY, _ARRAY_16, len(value)))
            for each in value:
                self._write(each, parts)
        elif cls is dict:
            parts.append(_container_header(_FIX_MAP, _MAP_16, len(value)))
            for key, each in value.items():
                self._write(key, parts)
                self._write(each, parts)
        elif cls is bytes or cls is bytearray or cls is memoryview:
            data = bytes(value)
            parts.append(_header(_BIN_8, len(data)))
            parts.append(data)
        elif cls is Raw:
            parts.append(bytes(value))
        elif cls is datetime and value.tzinfo is not None:
            parts.append(_timestamp(value))
        else:
            self._write(simplify(value, self._enc_hook), parts)


def encode(value: Any, *, enc_hook: EncodeHook = None) -> bytes:
    """Return a value as MessagePack. See `Encoder`."""
    return Encoder(enc_hook=enc_hook).encode(value)


def _as_key(value: Any) -> Any:
    if type(value) is dict:
        raise DecodeError("MessagePack data is malformed: a map is used as a key")
    return tuple(map(_as_key, value)) if type(value) is list else value


class _Parser:
    """Reads the values of one document in their order."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0

    def document(self, *, is_shallow: bool) -> Any:
        try:
            value = self._value(is_shallow)
        except (UnicodeDecodeError, OverflowError) as exc:  # the second is a timestamp outside the calendar
            raise DecodeError(f"MessagePack data is malformed: {exc}") from None
        if self._position < len(self._data):
            raise DecodeError("MessagePack data is malformed: bytes follow the value")
        return value

    def _advance(self, size: int) -> int:
        """Pass over `size` bytes, and return the position of the first."""
        start = self._position
        self._position = start + size
        if self._position > len(self._data):
            raise DecodeError("Input data was truncated")
        return start

    def _take(self, size: int) -> bytes:
        start = self._advance(size)
        return self._data[start : start + size]

    def _number(self, code: int) -> Any:
        layout = _NUMBERS[code]
        return layout.unpack(self._take(layout.size))[0]

    def _size(self, doublings: int) -> int:
        size: int = self._number(_UINT_8 + doublings)
        return size

    def _member(self, is_shallow: bool) -> Any:
        start = self._position
        value = self._value(False)
        return Undecoded(self._data[start : self._position], _parse, _split) if is_shallow else value

    def _array(self, size: int, is_shallow: bool) -> list[Any]:
        # PyPy would reserve memory for a comprehension over the whole range, whose size the data may overstate.
        items: list[Any] = []
        while len(items) < size:
            items.append(self._member(is_shallow))
        return items

    def _map(self, size: int, is_shallow: bool) -> dict[Any, Any]:
        return {_as_key(self._value(False)): self._member(is_shallow) for _ in range(size)}

    def _value(self, is_shallow: bool) -> Any:
        code = self._data[self._advance(1)]
        if code < _FIX_MAP:
            return code
        if code < _FIX_ARRAY:
            return self._map(code - _FIX_MAP, is_shallow)
        if code < _FIX_STR:
            return self._array(code - _FIX_ARRAY, is_shallow)
        if code < _NIL:
            return self._take(code - _FIX_STR).decode()
        if code in _CONSTANTS:
            return _CONSTANTS[code]
        if code in _NUMBERS:
            return self._number(code)
        if code >= _NEGATIVE:
            return code - 256
        if code >= _MAP_16:
            return self._map(self._size(code - _MAP_16 + 1), is_shallow)
        if code >= _ARRAY_16:
            return self._array(self._size(code - _ARRAY_16 + 1), is_shallow)
        if code >= _STR_8:
            return self._take(self._size(code - _STR_8)).decode()
        if code >= _FIX_EXT_1:
            return self._extension(1 << (code - _FIX_EXT_1))
        if code >= _EXT_8:
            return self._extension(self._size(code - _EXT_8))
        if code >= _BIN_8:
            return self._take(self._size(code - _BIN_8))
        raise DecodeError(f"MessagePack data is malformed: {code:#x} is not a code")

    def _extension(self, size: int) -> datetime:
        if self._take(1) != _TIMESTAMP or size not in (4, 8, 12):
            raise DecodeError("Celeriac's substitute for msgspec reads no MessagePack extension but timestamps")
        data = self._take(size)
        if size == 12:
            nanoseconds, seconds = struct.unpack(">Iq", data)
        else:
            nanoseconds, seconds = divmod(int.from_bytes(data, "big"), 1 << _SECONDS_BITS)
        if nanoseconds >= 10**9:
            raise DecodeError("MessagePack data is malformed: a timestamp has too many nanoseconds")
        return _EPOCH + timedelta(seconds=seconds, microseconds=(nanoseconds + 500) // 1000)


def _parse(data: bytes) -> Any:
    return _Parser(data).document(is_shallow=False)


def _split(data: bytes) -> Any:
    return _Parser(data).document(is_shallow=True)


class Decoder:
    """Reads MessagePack as instances of one type.

    Raises:
        TypeError: The annotation is not supported.
    """

    def __init__(self, type: Any = Any) -> None:  # noqa: A002 - callers pass it by this name
        self._validate = validator(type, _MODE)

    def decode(self, data: bytes) -> Any:
        """Return the value. Raises `DecodeError` for malformed data, and `ValidationError` if it does not fit."""
        if type(data) is not bytes:
            data = memoryview(data).tobytes()
        return self._validate(Undecoded(data, _parse, _split))


def decode(data: bytes, *, type: Any = Any) -> Any:  # noqa: A002 - callers pass it by this name
    """Read MessagePack as an instance of a type. See `Decoder`."""
    return Decoder(type).decode(data)
