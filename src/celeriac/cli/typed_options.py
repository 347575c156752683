"""Decorators that pass the values of a command's options as typed objects.

Click passes each value as a keyword argument, and most commands simply name them as parameters. Options that belong
together become one object with `pass_group`. With `pass_options`, a command takes all of its options as one object, and
also accepts those that another program has appended to it. Either way the command's callback takes click's keywords, so
``ctx.invoke`` and direct calls work as for any other command.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, TypeVar

from msgspec import Struct, field

_Group = TypeVar("_Group", bound=Struct)

Callback = Callable[..., Any]


class CommandOptions(Struct, frozen=True):
    """The base of an object that has all options of a command. Each field is named after an option, and has a default."""

    added: Mapping[str, object] = field(default_factory=dict)
    """The values of the options that another program has appended to the click command."""


def read_group(kind: type[_Group], values: Mapping[str, object]) -> _Group:
    """Return an object with those of click's values for which `kind` has a field."""
    return kind(**{name: values[name] for name in kind.__struct_fields__ if name in values})


def pass_group(parameter: str, kind: type[Struct]) -> Callable[[Callback], Callback]:
    """Return a decorator that passes the options named like the fields of `kind` as one argument, `parameter`."""

    def decorate(command: Callback) -> Callback:
        @wraps(command)
        def callback(*args: object, **values: object) -> Any:
            others = {name: value for name, value in values.items() if name not in kind.__struct_fields__}
            return command(*args, **others, **{parameter: read_group(kind, values)})

        return callback

    return decorate


def pass_options(kind: type[CommandOptions]) -> Callable[[Callback], Callback]:
    """Return a decorator that passes all options as the argument `options`. Those without a field go into `added`."""
    declared = set(kind.__struct_fields__) - {"added"}

    def decorate(command: Callback) -> Callback:
        @wraps(command)
        def callback(*args: object, **values: Any) -> Any:
            own = {name: value for name, value in values.items() if name in declared}
            added = {name: value for name, value in values.items() if name not in declared}
            return command(*args, options=kind(added=added, **own))

        return callback

    return decorate
