"""Adding Celery's attributes to Celeriac's classes.

Celeriac creates tasks, signatures, results and workers from its own classes, so subclasses would not reach a program.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any


class _Empty:
    """A class with only the attributes that Python gives to each."""


def extends(target: type) -> Callable[[type], None]:
    """Return a decorator that moves the attributes in a class body to `target`. Its methods cannot use ``super()``."""

    def move(body: type) -> None:
        for name, value in vars(body).items():
            if name not in vars(_Empty):
                setattr(target, name, value)

    return move


def positional(method: Callable[..., Any], names: str, ignored: str = "") -> Callable[..., Any]:
    """Return `method` with the parameters `names`, in Celery's order, and without passing on those in `ignored`."""
    order, dropped = names.split(), ignored.split()

    @functools.wraps(method)
    def call(self: Any, *args: Any, **options: Any) -> Any:
        given = dict(zip(order, args, strict=False))
        if len(args) > len(order) or not given.keys().isdisjoint(options):
            raise TypeError(f"{method.__name__}() takes each of these arguments once, in this order: {names}")
        return method(self, **{name: value for name, value in (given | options).items() if name not in dropped})

    return call


class derived:  # noqa: N801 - used like `property`
    """An attribute that is computed on each read, until an instance sets its own."""

    def __init__(self, read: Callable[[Any], Any]) -> None:
        self._read = read
        self.__doc__ = read.__doc__

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        return self if instance is None else self._read(instance)
