"""Decorators that pass the values of a command's options as typed objects.

Click passes each value as a keyword argument, and most commands simply name them as parameters. Options that belong
together, or all options of a command that has dozens, become one object with `pass_group`. The command's callback still
takes click's keywords, so ``ctx.invoke`` and direct calls work as for any other command.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, TypeVar

from msgspec import Struct

_Group = TypeVar("_Group", bound=Struct)

Callback = Callable[..., Any]
Decorator = Callable[[Callback], Callback]


def read_group(kind: type[_Group], values: Mapping[str, object]) -> _Group:
    """Return an object with those of click's values for which `kind` has a field."""
    return kind(**{name: values[name] for name in kind.__struct_fields__ if name in values})


def pass_group(parameter: str, kind: type[Struct]) -> Decorator:
    """Return a decorator that passes the options named like the fields of `kind` as one argument, `parameter`."""

    def decorate(command: Callback) -> Callback:
        @wraps(command)
        def callback(*args: object, **values: object) -> Any:
            others = {name: value for name, value in values.items() if name not in kind.__struct_fields__}
            return command(*args, **others, **{parameter: read_group(kind, values)})

        return callback

    return decorate


def stacked(*decorators: Decorator) -> Decorator:
    """Return one decorator that acts as if these were written above a command in this order, which ``--help`` keeps."""

    def decorate(command: Callback) -> Callback:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate
