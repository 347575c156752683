"""Remote commands that an application defines. Users import the decorators from `celeriac.worker.control`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, overload

from msgspec import Struct

from celeriac._core.control.commands import Kind

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_F = TypeVar("_F", bound=Callable[..., Any])


class CommandState(Struct):
    """The first argument of a custom command."""

    app: Celeriac
    hostname: str
    consumer: Any
    """The worker's consumer, as consumer bootsteps get it. ``consumer.controller`` is the worker."""
    tset: type = set


class CustomCommand(Struct, frozen=True):
    """A function that workers call for a remote command. See `control_command` for the fields."""

    name: str
    kind: Kind
    function: Callable[..., Any]
    help: str = ""
    args: Sequence[tuple[str, Callable[[str], Any] | None]] = ()
    variadic: str | None = None
    signature: str | None = None
    alias: str | None = None
    visible: bool = True
    default_timeout: float = 1.0


_registered: dict[str, CustomCommand] = {}
CUSTOM_COMMANDS: Mapping[str, CustomCommand] = _registered
"""The commands of this process by name and alias. One with the name of a built-in command replaces it."""


class _CommandDecorator:
    def __init__(self, kind: Kind) -> None:
        self._kind: Kind = kind

    @overload
    def __call__(self, function: _F, /) -> _F: ...
    @overload
    def __call__(self, /, **options: Any) -> Callable[[_F], _F]: ...
    def __call__(self, function: Any = None, /, **options: Any) -> Any:
        if function is None:
            return lambda decorated: self._register(decorated, options)
        return self._register(function, options)

    def _register(self, function: _F, options: Mapping[str, Any]) -> _F:
        if inspect.iscoroutinefunction(function):
            raise TypeError(f"the remote command {function.__name__} would never be awaited; define it with def")
        fields: dict[str, Any] = {
            "name": function.__name__,
            "help": (inspect.getdoc(function) or "").partition("\n")[0],
        }
        fields.update((name, value) for name, value in options.items() if value is not None)
        command = CustomCommand(kind=self._kind, function=function, **fields)
        for name in filter(None, (command.name, command.alias)):
            _registered[name] = command
        return function


control_command = _CommandDecorator("control")
"""Register a function as a remote command that changes something: ``@control_command(args=[("n", int)])``.

The function gets a `CommandState` and the command's keyword arguments, and returns the reply. It runs in the node
process, on the thread for user code. An exception becomes the reply ``{"error": repr(exception)}``.

Args:
    name: The command's name. Defaults to the function's name.
    alias: A second name.
    args: The positional arguments on the command line, as pairs of a name and a type.
    variadic: The name of the argument that gets the remaining words of the command line, as a list.
    signature: The text that describes the arguments in ``--help``.
    help: The description in ``--help``. Defaults to the first line of the docstring.
    visible: Whether ``--help`` and ``--list`` show the command.
    default_timeout: Seconds that the command line waits for replies.
"""

inspect_command = _CommandDecorator("inspect")
"""Register a function as a remote command that only reads. See `control_command`."""
