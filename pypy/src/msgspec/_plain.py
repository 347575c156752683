"""From objects to plain data, one level at a time. Both encoders and `to_builtins` share it."""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import Callable, Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from ._text import format_duration, format_moment
from ._values import UNSET
from .structs import Struct

EncodeHook = Callable[[Any], Any] | None

_SCALARS = (str, int, float, bool, type(None))


def _members_of(struct: Struct) -> dict[str, Any] | list[Any]:
    cls = type(struct)
    values = struct.__values__()
    if cls.__options__.array_like:
        return list(values) if cls.__tag__ is None else [cls.__tag__, *values]
    omits_defaults = cls.__options__.omit_defaults
    members: dict[str, Any] = {} if cls.__tag__ is None else {cls.__tag_field__: cls.__tag__}
    for spec, value in zip(cls.__specs__.values(), values, strict=True):
        if value is not UNSET and not (omits_defaults and spec.is_default(value)):
            members[spec.encoded_name] = value
    return members


def has_fields(cls: type) -> bool:
    """Return whether a class is a struct, a dataclass or a class of attrs."""
    return issubclass(cls, Struct) or dataclasses.is_dataclass(cls) or hasattr(cls, "__attrs_attrs__")


def simplify(value: Any, enc_hook: EncodeHook) -> Any:
    """Return a simpler form of a value that is not exactly a scalar, a list, a tuple or a dict."""
    cls = type(value)
    if isinstance(value, Struct):
        return _members_of(value)
    if isinstance(value, Enum) and value is not UNSET:
        return value.value
    if isinstance(value, (list, tuple, set, frozenset)):
        return list(value)
    if isinstance(value, dict):
        return dict(dict.items(value))  # as msgspec does, this bypasses the methods of a subclass
    if cls in (bytes, bytearray, memoryview):
        return base64.b64encode(value).decode()
    if cls in (datetime, date, time):
        return format_moment(value)
    if cls is timedelta:
        return format_duration(value)
    if cls is Decimal or isinstance(value, UUID):
        return str(value)
    if has_fields(cls):
        fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else cls.__attrs_attrs__
        members = {each.name: getattr(value, each.name, UNSET) for each in fields}
        return {name: member for name, member in members.items() if member is not UNSET}
    if enc_hook is None:
        raise TypeError(f"Encoding objects of type {cls.__name__} is unsupported")
    return enc_hook(value)


def simplify_key(key: Any, enc_hook: EncodeHook) -> str | int | float:
    """Return the text or number that stands for a key. Raises TypeError if there is none."""
    if type(key) in (str, int, float):
        plain: str | int | float = key
        return plain
    if isinstance(key, str) and not isinstance(key, Enum):
        return str.__str__(key)
    if key is None or isinstance(key, (bool, tuple, list, dict, frozenset)):
        raise TypeError("a key must be text or a number")
    return simplify_key(simplify(key, enc_hook), enc_hook)


def to_builtins(
    value: Any, *, builtin_types: Iterable[type] | None = None, str_keys: bool = False, enc_hook: EncodeHook = None
) -> Any:
    """Return a value as scalars, lists, tuples and dicts.

    Args:
        value: Anything that can be encoded.
        builtin_types: Further types that are kept as they are.
        str_keys: Whether all keys become text.
        enc_hook: Returns a replacement for an object of any other type.

    Raises:
        TypeError: A part of the value has no plain form.
    """
    kept = {*_SCALARS, *(builtin_types or ())}

    def visit_key(key: Any) -> Any:
        if str_keys:
            return str(simplify_key(key, enc_hook))
        plain = visit(key)
        return tuple(plain) if type(plain) is list else plain

    def visit(item: Any) -> Any:
        cls = type(item)
        if cls in kept:
            return item
        if cls is list:
            return [visit(each) for each in item]
        if isinstance(item, tuple):
            return tuple(visit(each) for each in item)
        if cls is dict:
            return {visit_key(key): visit(each) for key, each in item.items()}
        return visit(simplify(item, enc_hook))

    return visit(value)
