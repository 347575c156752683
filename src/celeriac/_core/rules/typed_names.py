"""The names and keys that an operator types into a form or a command."""

from __future__ import annotations

from typing import Any

from celeriac._core.model.errors import InvalidArgument


def trimmed(field: str, value: Any) -> Any:
    """Return a name, or a list of names, without spaces at the ends. Raises InvalidArgument if nothing is left."""
    if isinstance(value, list):
        return [trimmed(field, each) for each in value]
    if not isinstance(value, str):
        return value

    # A blank name must not count as a missing one, which often stands for everything.
    if value.isspace():
        raise InvalidArgument(field, "it has only spaces; type a value")
    return value.strip()
