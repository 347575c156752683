"""The base class by which the worker distinguishes result handles from other return values."""

from __future__ import annotations

from typing import Any


class ResultHandle:
    """An `AsyncResult`, `ResultSet` or `GroupResult`. Records and messages hold its tuple form instead of it."""

    __slots__ = ()

    def as_tuple(self) -> tuple[Any, Any]:
        """Return ``((id, parent), members)``."""
        raise NotImplementedError


def tuple_if_handle(value: Any) -> Any:
    """Return the tuple form of a result handle, and any other value unchanged."""
    return value.as_tuple() if isinstance(value, ResultHandle) else value
