"""Conversion of dataclasses, attrs classes, msgspec structs and pydantic models to plain data for messages."""

from __future__ import annotations

from datetime import date, datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec

_KEPT = (datetime, date, time, Decimal, UUID, bytes)
"""Types left unchanged, because each serializer either supports them or rejects them explicitly."""
_MARKS = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__")


def is_pydantic(cls: Any) -> bool:
    """Return whether a class is a pydantic model or a pydantic dataclass."""
    return hasattr(cls, "__pydantic_validator__")


def is_model(cls: Any) -> bool:
    """Return whether a class declares its fields, so that instances convert to plain data and back."""
    return isinstance(cls, type) and (is_pydantic(cls) or any(hasattr(cls, mark) for mark in _MARKS))


def plain_model(value: Any) -> Any:
    """Convert a model, including nested models, to plain data. Raise `TypeError` if it is not a model."""
    cls = type(value)
    if not is_model(cls):
        raise TypeError(f"object of type {cls.__name__} cannot be converted to plain data")
    if hasattr(cls, "model_dump"):
        return value.model_dump(mode="json", by_alias=True, round_trip=True)
    return msgspec.to_builtins(value, builtin_types=_KEPT, enc_hook=plain_model)


def plain_value(value: Any) -> Any:
    """Convert every model in a value to plain data. Raise `TypeError` for an unsupported type."""
    return msgspec.to_builtins(value, builtin_types=_KEPT, enc_hook=plain_model)
