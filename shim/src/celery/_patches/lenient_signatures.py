"""Signatures that accept what Celery's accept when they are built. An invalid one raises when it is sent.

In Celery, a signature is a plain dictionary, so it can have further keys, lack a task, or contain mocks. In Celeriac,
it is a view of an immutable value, its expression, which is checked when it is built. This module allows those three
forms.

If a value is refused as a signature, `_repair` builds an expression for it anyway, and keeps the error in the option
`_INVALID`. The check of that option raises the error when the signature is sent.

Each class with ``@extends(target)`` is only a list of attributes, which the decorator moves to `target`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import wraps
from typing import Any, NoReturn

from msgspec.structs import replace

from celeriac import Signature, chain, chord, group
from celeriac._core.model.errors import DecodeError
from celeriac._core.model.workflows.canvas import Expression, Leaf
from celeriac._core.rules.options import CHECKS
from celeriac._core.wire.signatures import KEYS, expression_of
from celeriac.app.base import Celeriac
from celeriac.canvas.mapping import REPAIR_HOOKS, ExpressionMapping
from celeriac.canvas.primitives import collect_parts
from celery._attributes import extends

_INVALID = "invalid_signature"
"""The option that holds the reason why a signature cannot be sent."""
_NO_TASK = "<no task>"
"""The name in the expression of a signature whose task is None."""
_set_item, _get_item = ExpressionMapping.__setitem__, ExpressionMapping.__getitem__
_initialize, _from_dict = Signature.__init__, Signature.from_dict.__func__  # type: ignore[attr-defined]
_initialize_chain = chain.__init__


@extends(ExpressionMapping)
class _NodeMapping:
    def __setitem__(self: Any, key: str, value: Any) -> None:
        """Set a key. One that is not part of a signature stays on this object, and is neither cloned nor sent.

        The keys of a signature, `KEYS`, are stored in its expression. Any other key is stored in the underlying
        ``dict``.
        """
        # A signature without a task has the option `_INVALID`. Setting a task removes that option, and replacing the
        # options must not.
        if key == "task" and _lacks_task(self):
            self.set_expression(
                replace(self.expression, options={k: v for k, v in self.expression.options.items() if k != _INVALID})
            )
        elif key == "options" and _lacks_task(self):
            value = {**(value or {}), _INVALID: self.expression.options[_INVALID]}
        elif key == "subtask_type" and value == self.kind:
            return
        (_set_item if key in KEYS else dict.__setitem__)(self, key, value)

    def __getitem__(self: Any, key: str) -> Any:
        if key == "task" and _lacks_task(self):
            return None
        return (_get_item if key in KEYS else dict.__getitem__)(self, key)

    def __contains__(self: Any, key: object) -> bool:
        return key in KEYS or dict.__contains__(self, key)

    def __iter__(self: Any) -> Iterator[str]:
        return iter(self.keys())

    def __len__(self: Any) -> int:
        return len(KEYS) + dict.__len__(self) - 1  # the underlying dict always has a placeholder under "task"

    def get(self: Any, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if there is no such key."""
        return self[key] if key in self else default  # noqa: SIM401 - this is `get`

    def keys(self: Any) -> Any:
        """Return a view of the keys of a signature, followed by those that were added."""
        return {**dict.fromkeys(KEYS), **dict(dict.items(self))}.keys()

    def items(self: Any) -> Any:
        """Return a view of the keys and their values."""
        return {**self.__json__(), **_extra_items(dict(dict.items(self)))}.items()

    def values(self: Any) -> Any:
        """Return a view of the values."""
        return dict(self.items()).values()


@extends(Signature)
class _Signature:
    def __init__(self: Any, task: Any = None, *args: Any, **options: Any) -> None:
        # `kind` is the name under which a program has registered this subclass. The original constructor knows only the
        # built-in types, so it gets `base_kind()`, the type that the subclass extends.
        if self.kind and options.get("subtask_type") == self.kind:
            options["subtask_type"] = self.base_kind()
        elif self.kind and isinstance(task, Mapping) and task.get("subtask_type") == self.kind:
            task = {**task, "subtask_type": self.base_kind()}
        _initialize(self, "" if task is None else task, *args, **options)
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
        return signature


@extends(chain)
class _Chain:
    def __new__(cls: Any, *tasks: Any, **options: Any) -> Any:
        """Create a chain. As in Celery, one with a mock among its steps is a mock."""
        made = ExpressionMapping.__new__(cls)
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
    """Return an `apply_async` that sends nothing for a workflow of mocks.

    A workflow takes its app from its first member. If that member is a mock, the app is therefore a mock too.
    """

    @wraps(send)
    def apply_async(self: Any, *args: Any, **options: Any) -> Any:
        return self._app.AsyncResult() if _is_mock(self._app) else send(self, *args, **options)

    return apply_async


def _lacks_task(signature: ExpressionMapping) -> bool:
    return getattr(signature.expression, "task", None) == _NO_TASK


def _extra_items(mapping: Mapping[str, Any]) -> dict[str, Any]:
    return {key: mapping[key] for key in mapping if key not in KEYS}


def _repair(given: Any, error: TypeError) -> Expression:
    """Return an expression for a value that Celeriac has refused as a signature with `error`.

    - A mapping without a task keeps its other fields, and is invalid until a task is set.
    - A mapping whose arguments are some other iterable is valid once they are a tuple.
    - Anything else becomes a signature that raises the error when it is sent.
    """
    fields = given if isinstance(given, Mapping) else {}
    if fields and not fields.get("task") and not fields.get("subtask_type"):
        with suppress(DecodeError):  # keep the other fields, because the task may be set later
            expression = expression_of({**fields, "task": _NO_TASK})
            return replace(expression, options={**expression.options, _INVALID: _Reason(str(error))})
    elif isinstance(fields.get("args"), Iterable):
        with suppress(DecodeError):
            return expression_of({**fields, "args": tuple(fields["args"])})
    return Leaf(str(fields.get("task")), (), {}, {_INVALID: _Reason(str(error))})


class _Reason:
    """The value of the option `_INVALID`: the text of the error that is raised when the signature is sent.

    Serializing it raises that error too. So a call also fails if it only carries the invalid signature as a callback.
    """

    def __init__(self, text: str) -> None:
        self._text = text

    def refuse(self) -> NoReturn:
        raise TypeError(self._text)

    __json__ = __reduce__ = refuse


group.apply_async = _unless_mocked(group.apply_async)
chord.apply_async = _unless_mocked(chord.apply_async)
REPAIR_HOOKS[:] = [_repair]
CHECKS[_INVALID] = lambda _name, reason: reason.refuse()  # type: ignore[index]  # every call's options pass these checks
