"""Serialization helpers that Celery programs use."""

from __future__ import annotations

import base64

import msgspec

from celeriac.exceptions import UnpickleableExceptionWrapper

__all__ = ["UnpickleableExceptionWrapper", "b64decode", "b64encode", "jsonify", "strtobool", "subclass_exception"]

_WORDS = {
    **dict.fromkeys(("true", "yes", "1", "on"), True),
    **dict.fromkeys(("false", "no", "0", "off", ""), False),
}


def b64encode(data: str | bytes) -> str:
    """Encode data as a Base64 string."""
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def b64decode(text: str | bytes) -> bytes:
    """Decode Base64 data."""
    return base64.b64decode(text)


def strtobool(term: str | bool) -> bool:
    """Convert a string such as ``yes``, ``on`` or ``0`` to a bool.

    Raises:
        TypeError: The string is not a known boolean value.
    """
    if not isinstance(term, str):
        return term
    try:
        return _WORDS[term.lower()]
    except KeyError:
        raise TypeError(f"cannot convert {term!r} to a bool") from None


def jsonify(value: object) -> object:
    """Convert a value to JSON types: datetimes become strings, and tuples and sets become lists."""
    return msgspec.json.decode(msgspec.json.encode(value))


def subclass_exception(name: str, parent: type[BaseException], module: str) -> type[BaseException]:
    """Create a subclass of `parent` whose ``__module__`` is `module`."""
    return type(name, (parent,), {"__module__": module})
