"""Finds out whether code has changed the plain data in an object, which a replay that skips the code would not.

Plain data is numbers, texts, times and the like, in collections and in the declared fields of dataclasses, structs and
models. Any other object, such as a client with its connections, counts only by its class. A field or a key whose name
begins with an underscore is left out, at any depth, and so is a cached property.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterable
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from pathlib import PurePath
from typing import Any
from uuid import UUID

from msgspec import Struct

from celeriac._core.wire.serialization.models import is_pydantic

_BASIC_TYPES = frozenset({str, int, float, bool, bytes, type(None)})
_IMMUTABLE_TYPES = (str, int, float, bytes, Decimal, date, time, timedelta, UUID, Enum, PurePath)
_DEPTH_MAX = 30


class Snapshot:
    """A copy of the plain data in an object.

    Args:
        value: The object.
        reads_any_class: Whether to read its attributes even if it declares no fields. The objects in those are read as usual.
    """

    def __init__(self, value: object, *, reads_any_class: bool = False) -> None:
        self._value = value
        self._reads_any_class = reads_any_class
        self._copies = self._read()

    def find_change(self) -> str | None:
        """Return the path of a field that has changed since, such as ``.items``, or None.

        The path is empty for an object without fields. It is also empty for a dictionary, whose keys may be secrets.
        """
        copies = self._read()
        for path in {**self._copies, **copies}:
            # A list compares its items by identity first, so a NaN equals itself.
            if path not in copies or path not in self._copies or [copies[path]] != [self._copies[path]]:
                return path
        return None

    def _read(self) -> dict[str, object]:
        fields = _fields_of(self._value)
        if fields is None and self._reads_any_class and not isinstance(self._value, (dict, list)):
            fields = _attributes_of(self._value)

        if not fields:
            return {"": _copy(self._value, {}, 0)}
        seen = {id(self._value): self._value}
        return {f".{name}": _copy(field, seen, 1) for name, field in fields.items()}


def have_same_data(first: object, second: object) -> bool:
    """Return whether two values have the same plain data in the same classes. ``==`` takes a `StrEnum` for its text."""
    return _copy(first, None, 0) == _copy(second, None, 0)


def _copy(value: Any, seen: dict[int, object] | None, depth: int) -> object:
    """Return what represents the plain data in a value now.

    `seen` holds the objects that have been read, by their `id`. Each is read once, so that references between them cannot
    multiply the work. Without it, the copy does not depend on which of them are shared.
    """
    kind = type(value)
    if kind in _BASIC_TYPES:
        return value
    if issubclass(kind, _IMMUTABLE_TYPES):
        return kind, value
    if issubclass(kind, bytearray):
        return kind, bytes(value)
    if issubclass(kind, (set, frozenset)):
        return kind, frozenset(value)

    if depth == _DEPTH_MAX or (seen is not None and id(value) in seen):
        return kind
    # A collection is copied before it is read, because another thread may be changing it.
    if issubclass(kind, dict):
        fields = _public(dict.copy(value).items())
    elif issubclass(kind, (list, tuple, deque)) and not hasattr(kind, "_fields"):
        fields = dict(enumerate(tuple(value)))
    else:
        fields = _fields_of(value) or {}

    if _BASIC_TYPES.issuperset(map(type, fields.values())):
        return kind, fields
    if seen is not None:
        seen[id(value)] = value
    return kind, {name: _copy(field, seen, depth + 1) for name, field in fields.items()}


def _fields_of(value: Any) -> dict[Any, object] | None:
    """Return the public fields that the class of a value declares, or None if it declares none."""
    kind = type(value)
    names: Iterable[str]
    if hasattr(kind, "__mapper__"):  # a row of SQLAlchemy, whose fields come and go as its session loads them
        return {}
    if is_pydantic(kind) and not dataclasses.is_dataclass(kind):
        declared = [(name, vars(value).get(name)) for name in kind.model_fields]
        return _public([*declared, *(value.model_extra or {}).items()])

    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif issubclass(kind, Struct):
        names = kind.__struct_fields__
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__]
    elif issubclass(kind, tuple) and hasattr(kind, "_fields"):
        names = kind._fields  # pyright: ignore[reportAttributeAccessIssue] - checked above
    else:
        return None
    return {name: getattr(value, name, None) for name in names if not name.startswith("_")}


def _attributes_of(value: object) -> dict[Any, object]:
    attributes = _public([*getattr(value, "__dict__", {}).items()])
    cached_names = {name for name in attributes if isinstance(getattr(type(value), name, None), cached_property)}
    return {name: attribute for name, attribute in attributes.items() if name not in cached_names}


def _public(items: Iterable[tuple[Any, object]]) -> dict[Any, object]:
    return {name: item for name, item in items if not (isinstance(name, str) and name.startswith("_"))}
