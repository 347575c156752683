"""Signatures that accept what Celery's accept when they are built. An invalid one raises when it is sent."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import wraps
from typing import Any, NoReturn

from celeriac import Signature, chain, chord, group
from celeriac._core.model.canvas import Chord, Group, Leaf, Node
from celeriac._core.model.errors import DecodeError
from celeriac._core.rules.options import CHECKS
from celeriac._core.wire.signatures import KEYS, node_of
from celeriac.app.base import Celeriac
from celeriac.canvas.mapping import REPAIR_HOOKS
from celeriac.canvas.primitives import Composite, collect_parts
from celery._attributes import extends

_INVALID = "invalid_signature"
"""The option that holds the reason why a signature cannot be sent."""
_initialize, _from_dict = Signature.__init__, Signature.from_dict.__func__  # type: ignore[attr-defined]
_initialize_chain = chain.__init__


@extends(Signature)
class _Signature:
    def __init__(self: Any, task: Any = None, *args: Any, **options: Any) -> None:
        _initialize(self, "" if task is None else task, *args, **options)
        if task is None:
            self["task"] = None
        if isinstance(task, Mapping):
            dict.update(self, _extra_items(task))

    @classmethod
    def from_dict(cls, d: Mapping[str, Any], app: Celeriac | None = None) -> Any:
        """Create a signature from its dictionary form, through the `from_dict` of a registered class that has one."""
        registered = Signature._by_kind.get(str(d.get("subtask_type")), cls)  # noqa: SLF001 - this replaces a method
        if registered is not cls and registered.from_dict.__func__ is not Signature.from_dict.__func__:  # type: ignore[attr-defined, union-attr]
            return registered.from_dict(d, app=app)
        signature = _from_dict(cls, d, app)
        dict.update(signature, _extra_items(d))
        if not isinstance(signature, Composite):
            # As in Celery, changing the signature of a single task changes the dictionary that it was made from.
            signature.update({key: d[key] for key in ("kwargs", "options") if isinstance(d.get(key), dict)})
        return signature

    def __copy__(self: Any) -> Any:
        """Return a shallow copy, which shares the arguments and options."""
        made = self.clone()
        made.update(self)
        return made


@extends(chain)
class _Chain:
    def __new__(cls: Any, *tasks: Any, **options: Any) -> Any:
        """Create a chain. As in Celery, one with a mock among its steps is a mock."""
        made = dict.__new__(cls)
        if not tasks or options or cls is not chain:
            return made
        steps = collect_parts(tasks) if len(tasks) == 1 and isinstance(tasks[0], Iterable) else tasks
        if isinstance(tasks[0], Iterator):
            vars(made)["_read_steps"] = steps  # `__init__` cannot read the iterator again
        for step in steps:
            if _is_mock(step):
                return step.clone()
        return made

    def __init__(self: Any, *tasks: Any, **options: Any) -> None:
        _initialize_chain(self, *vars(self).pop("_read_steps", tasks), **options)


def _is_mock(value: object) -> bool:
    return type(value) is not Signature and hasattr(type(value), "assert_called")


def _unless_mocked(send: Callable[..., Any]) -> Callable[..., Any]:
    """Return an `apply_async` that sends nothing for a workflow of mocks, which has taken its app from the first."""

    @wraps(send)
    def apply_async(self: Any, *args: Any, **options: Any) -> Any:
        return self._app.AsyncResult() if _is_mock(self._app) else send(self, *args, **options)

    return apply_async


def _extra_items(mapping: Mapping[str, Any]) -> dict[str, Any]:
    return {key: mapping[key] for key in mapping if key not in KEYS}


def _repair(given: Any, error: TypeError) -> Node:
    fields = given if isinstance(given, Mapping) else {}
    if isinstance(fields.get("args"), Iterable):
        with suppress(DecodeError):
            return node_of({**fields, "args": tuple(fields["args"])})
    invalid = Leaf(str(fields.get("task")), (), {}, {_INVALID: _Reason(str(error))})
    return Chord(Group(), invalid) if fields.get("subtask_type") == "chord" else invalid


class _Reason:
    """The value of the option `_INVALID`. It cannot be serialized, which also stops an invalid callback."""

    def __init__(self, text: str) -> None:
        self._text = text

    def refuse(self) -> NoReturn:
        raise TypeError(self._text)

    __json__ = __reduce__ = refuse


group.apply_async = _unless_mocked(group.apply_async)
chord.apply_async = _unless_mocked(chord.apply_async)
REPAIR_HOOKS[:] = [_repair]
CHECKS[_INVALID] = lambda _name, reason: reason.refuse()  # type: ignore[index]  # every call's options pass these checks
