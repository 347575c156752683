"""JSON. The standard library parses it."""

from __future__ import annotations

import json
import re
from json.encoder import encode_basestring, encode_basestring_ascii
from math import isfinite
from typing import Any, NoReturn

from ._plain import EncodeHook, has_fields, simplify, simplify_key
from ._readers import Undecoded, validator
from ._scalars import Mode, Source
from ._text import format_float
from ._values import DecodeError, Raw

_MODE = Mode(Source.JSON, has_text_keys=True)
_ORDERS = (None, "deterministic", "sorted")
_STRING = rb'"[^"\\]*(?:\\.[^"\\]*)*"'
_STRUCTURE = re.compile(_STRING + rb"|[][{}:,]")
_TOKEN = re.compile(_STRING + rb'|\[\s*\]|\{\s*\}|[][{}:,]|[^][{}:,"\s]+')


def _quoted(text: str) -> str:
    # PyPy has a fast version only of the first function, which would escape DEL.
    if text.isascii() and "\x7f" not in text:
        return encode_basestring_ascii(text)
    text.encode()  # refuses a lone surrogate
    return encode_basestring(text)


class Encoder:
    """Writes JSON.

    Args:
        enc_hook: Returns a replacement for an object that cannot be encoded.
        order: ``"deterministic"`` sorts dicts and sets, and ``"sorted"`` also the fields of structs and dataclasses.
    """

    def __init__(self, *, enc_hook: EncodeHook = None, order: str | None = None) -> None:
        if order not in _ORDERS:
            raise ValueError(f"order must be one of {_ORDERS}")
        self._enc_hook = enc_hook
        self._order = order

    def encode(self, value: Any) -> bytes:
        """Return a value as JSON. Raises TypeError if a part of it cannot be encoded."""
        return self._text(value).encode(errors="surrogateescape")

    def _text(self, value: Any) -> str:
        cls = type(value)
        if cls is str:
            return _quoted(value)
        if value is None:
            return "null"
        if cls is bool:
            return "true" if value else "false"
        if cls is int:
            return str(value)
        if cls is float:
            return format_float(value) if isfinite(value) else "null"
        if cls is list or cls is tuple:
            return "[" + ",".join([self._text(each) for each in value]) + "]"
        if cls is dict:
            return self._object(value, is_sorted=self._order is not None)
        if cls is Raw:
            return str(value, "utf-8", "surrogateescape")  # its bytes are copied, whatever they are
        return self._other(value)

    def _other(self, value: Any) -> str:
        if self._order and isinstance(value, (set, frozenset)):
            return self._text(sorted(value))
        simpler = simplify(value, self._enc_hook)
        if type(simpler) is dict and self._order == "deterministic" and has_fields(type(value)):
            return self._object(simpler, is_sorted=False)
        return self._text(simpler)

    def _object(self, members: dict[Any, Any], *, is_sorted: bool) -> str:
        if is_sorted:
            if not all(isinstance(key, str) for key in members):
                raise TypeError("only dicts whose keys are text can be sorted")
            members = {key: members[key] for key in sorted(members)}
        return "{" + ",".join([self._key(key) + ":" + self._text(each) for key, each in members.items()]) + "}"

    def _key(self, key: Any) -> str:
        plain = key if type(key) is str else simplify_key(key, self._enc_hook)
        if isinstance(plain, str):
            return _quoted(plain)
        if isinstance(plain, float) and isfinite(plain):
            return f'"{format_float(plain)}"'
        return f'"{plain}"'


def encode(value: Any, *, enc_hook: EncodeHook = None, order: str | None = None) -> bytes:
    """Return a value as JSON. See `Encoder`."""
    return Encoder(enc_hook=enc_hook, order=order).encode(value)


def _refuse_constant(word: str) -> NoReturn:
    raise ValueError(f"{word} is not a number")


def _parse(data: bytes) -> Any:
    try:
        text = data.decode()
        if "NaN" in text or "Infinity" in text:  # an option makes PyPy use a slower parser
            value = json.loads(text, parse_constant=_refuse_constant)
        else:
            value = json.loads(text)
        if "\\ud" in text or "\\uD" in text:
            encode(value)  # refuses a lone surrogate
    except json.JSONDecodeError as exc:  # its text can be invalid on PyPy 7.3.19, and then cannot be formatted
        raise DecodeError(f"JSON is malformed: invalid character (byte {exc.pos})") from None
    except ValueError as exc:
        raise DecodeError(f"JSON is malformed: {exc}") from None
    return value


def _split(data: bytes) -> Any:
    whole = _parse(data)  # so the scan below can trust the syntax
    if not whole or type(whole) not in (list, dict):
        return whole
    parts: list[Undecoded] = []
    depth = 0
    start = 0
    for token in _STRUCTURE.finditer(data):
        mark = data[token.start()]
        if mark in b"[{":
            depth += 1
            start = start or token.end()
        elif mark in b"]}:,":
            if depth == 1:
                parts.append(Undecoded(data[start : token.start()].strip(), _parse, _split))
                start = token.end()
            depth -= mark in b"]}"
    if type(whole) is list:
        return parts
    return {_parse(key.data): each for key, each in zip(parts[::2], parts[1::2], strict=True)}


def _as_bytes(data: bytes | str) -> bytes:
    if type(data) is bytes:
        return data
    return data.encode() if isinstance(data, str) else memoryview(data).tobytes()


class Decoder:
    """Reads JSON as instances of one type.

    Raises:
        TypeError: The annotation is not supported.
    """

    def __init__(self, type: Any = Any) -> None:  # noqa: A002 - callers pass it by this name
        self._validate = validator(type, _MODE)

    def decode(self, data: bytes | str) -> Any:
        """Return the value. Raises `DecodeError` for malformed data, and `ValidationError` if it does not fit."""
        return self._validate(Undecoded(_as_bytes(data), _parse, _split))


def decode(data: bytes | str, *, type: Any = Any) -> Any:  # noqa: A002 - callers pass it by this name
    """Read JSON as an instance of a type. See `Decoder`."""
    return Decoder(type).decode(data)


def format(data: bytes, *, indent: int = 2) -> bytes:  # noqa: A001 - callers know it by this name
    """Return JSON with other white space. Strings and numbers keep their spelling.

    Args:
        data: The document.
        indent: The spaces for each level. With 0 the result is one line, and below 0 it has no spaces either.

    Raises:
        DecodeError: The document is malformed.
    """
    _parse(data)
    space = b" " if indent >= 0 else b""
    parts: list[bytes] = []
    depth = 0

    def new_line() -> bytes:
        return b"\n" + b" " * (indent * depth) if indent > 0 else b""

    for token in _TOKEN.findall(data):
        if token in (b"[", b"{"):
            depth += 1
            parts += (token, new_line())
        elif token in (b"]", b"}"):
            depth -= 1
            parts += (new_line(), token)
        elif token == b",":
            parts += (token, new_line() or space)
        elif token == b":":
            parts += (token, space)
        elif token[0] in b"[{":
            parts += (token[:1], token[-1:])
        else:
            parts.append(token)
    return b"".join(parts)
