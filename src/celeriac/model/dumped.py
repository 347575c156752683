"""Values in the form that their annotation gives them for a serializer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct

UNSET_KEY = "__unset_fields__"
"""The key under which the data of a pydantic model lists the fields that were not set."""

DumpResult = Callable[[Any, Any], Any]
"""Takes a task's result and a serializer, and returns the data to serialize. Raises EncodeError."""


class PassedResult(Struct, frozen=True):
    """A result as the first argument of a later step, whose serializer and annotation decide the form that is sent."""

    value: Any
    dump: DumpResult


def dumped_as(data: Any) -> DumpResult:
    """Return the `DumpResult` of a result that was read back as `data`."""
    return lambda _value, _serializer: data
