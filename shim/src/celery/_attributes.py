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


def undoable(attribute: Any, field: str) -> property:
    """Return the property `attribute` with a deleter that undoes its setter, as ``mock.patch.object`` needs.

    The setter changes the instance's attribute `field`. The first assignment keeps the earlier value of that field, and
    each one puts its value into the instance's dictionary. That tells a further patch to undo itself by assigning.
    """
    name = attribute.fget.__name__
    earlier = f"_{name}_before_assignment"

    def assign(self: Any, value: Any) -> None:
        own = vars(self)
        own.setdefault(earlier, getattr(self, field, None))
        attribute.fset(self, value)
        own[name] = value

    def undo(self: Any) -> None:
        own = vars(self)
        if earlier in own:
            setattr(self, field, own[earlier])
            del own[earlier], own[name]

    return property(attribute.fget, assign, undo, attribute.__doc__)


def refuse_arguments(method: str, advice: str, **given: Any) -> None:
    """Raise ValueError for the first of these arguments that is not None. Celery acts on them, and Celeriac cannot."""
    for name, value in given.items():
        if value is not None:
            raise ValueError(f"{method}: {name}={value!r} is not supported; {advice}")
