"""The dictionary that holds the options or keyword arguments of a signature and writes changes back to it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any


class ObservedDict(dict[str, Any]):
    """A dictionary that calls a function after every change.

    Args:
        values: The initial contents.
        on_change: Called with a copy of the full contents after each change.
    """

    __slots__ = ("_on_change",)

    def __init__(self, values: Mapping[str, Any], on_change: Callable[[dict[str, Any]], object]) -> None:
        super().__init__(values)
        self._on_change = on_change

    def __reduce__(self) -> tuple[Any, ...]:
        return (dict, (dict(self),))


def _notifying(name: str) -> Callable[..., Any]:
    change: Callable[..., Any] = getattr(dict, name)

    def changed(self: ObservedDict, *args: Any, **kwargs: Any) -> Any:
        value = change(self, *args, **kwargs)
        self._on_change(dict(self))  # pyright: ignore[reportPrivateUsage] # installed as a method below
        return value

    return changed


for _name in ("__setitem__", "__delitem__", "__ior__", "clear", "pop", "popitem", "setdefault", "update"):
    setattr(ObservedDict, _name, _notifying(_name))
