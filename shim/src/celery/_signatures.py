"""Signatures that accept what Celery's accept when they are built. An invalid one raises when it is sent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NoReturn

from celeriac.canvas.mapping import REPAIR_HOOKS, NodeMapping
from celeriac.core import options
from celeriac.model.canvas import Leaf, Node
from celeriac.model.errors import DecodeError
from celeriac.wire.signatures import KEYS, node_of

_INVALID = "invalid_signature"
"""The option that holds the reason why a signature cannot be sent."""
_set_item, _get_item = NodeMapping.__setitem__, NodeMapping.__getitem__


def install() -> None:
    """Make all signatures of this process tolerant. Idempotent."""
    REPAIR_HOOKS[:] = [_repair]
    options._CHECKS[_INVALID] = lambda _name, reason: reason.refuse()  # noqa: SLF001 - every call's options pass these checks
    NodeMapping.__setitem__, NodeMapping.__getitem__ = _set_any_item, _get_any_item
    NodeMapping.get = lambda self, key, default=None: self[key] if key in self else default  # noqa: SIM401 - this is `get`
    NodeMapping.__contains__ = lambda self, key: key in KEYS or dict.__contains__(self, key)


def _repair(given: Any, error: TypeError) -> Node:
    fields = given if isinstance(given, Mapping) else {}
    if isinstance(fields.get("args"), Iterable):
        with suppress(DecodeError):
            return node_of({**fields, "args": tuple(fields["args"])})
    return Leaf(str(fields.get("task")), (), {}, {_INVALID: _Reason(str(error))})


class _Reason:
    """The value of the option `_INVALID`. It cannot be serialized, which also stops an invalid callback."""

    def __init__(self, text: str) -> None:
        self._text = text

    def refuse(self) -> NoReturn:
        raise TypeError(self._text)

    __json__ = __reduce__ = refuse


def _set_any_item(self: NodeMapping, key: str, value: Any) -> None:
    """Set a key. One that is not part of a signature stays on this object and is not sent."""
    (_set_item if key in KEYS else dict.__setitem__)(self, key, value)


def _get_any_item(self: NodeMapping, key: str) -> Any:
    return (_get_item if key in KEYS else dict.__getitem__)(self, key)
