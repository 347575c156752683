"""Removing the unset marks that `celeriac._core.wire.serialization.models` adds to the data of pydantic models."""

from __future__ import annotations

from typing import Any

from celeriac._core.model.calls.dumped import UNSET_KEY

_CONTAINERS = frozenset({dict, list, tuple})
UNSET_BYTES = UNSET_KEY.encode("ascii")


def without_marks(data: Any) -> Any:
    """Return plain data for a reader that builds no model. It is the same object if it has no mark."""
    return _unmarked(data) if _has_marks(data) else data


def _has_marks(data: Any) -> bool:
    pending = [data] if type(data) in _CONTAINERS else []
    seen = set[int]()  # pickle and YAML allow cycles
    for container in pending:
        if id(container) in seen:
            continue
        seen.add(id(container))
        is_dict = type(container) is dict
        if is_dict and UNSET_KEY in container:
            return True
        pending += [item for item in (container.values() if is_dict else container) if type(item) in _CONTAINERS]
    return False


def _unmarked(data: Any) -> Any:
    if type(data) is dict:
        return {key: _unmarked(item) for key, item in data.items() if key != UNSET_KEY}
    return type(data)(map(_unmarked, data)) if type(data) in _CONTAINERS else data
