"""Small object utilities."""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import reduce
from types import SimpleNamespace as Bunch
from typing import Any

from kombu.utils.objects import cached_property


class FallbackContext(ExitStack):
    """A context that gives `provided`, or, if that is None, enters ``fallback(*fb_args, **fb_kwargs)``."""

    def __init__(self, provided: Any, fallback: Callable[..., Any], *fb_args: Any, **fb_kwargs: Any) -> None:
        super().__init__()
        self.provided, self.fallback, self.fb_args, self.fb_kwargs = provided, fallback, fb_args, fb_kwargs

    def __enter__(self) -> Any:
        if self.provided is not None:
            return self.provided
        return self.enter_context(self.fallback(*self.fb_args, **self.fb_kwargs))


class getitem_property:  # noqa: N801 - Celery's name
    """An attribute of a mapping that stands for one of its keys. ``"a.b"`` stands for ``self["a"]["b"]``."""

    def __init__(self, keypath: str, doc: str | None = None) -> None:
        *self.path, self.key = keypath.split(".")
        self.__doc__ = doc

    def __get__(self, obj: Any, owner: type | None = None) -> Any:
        return self if obj is None else reduce(operator.getitem, self.path, obj).get(self.key)

    def __set__(self, obj: Any, value: Any) -> None:
        reduce(operator.getitem, self.path, obj)[self.key] = value


def mro_lookup(
    cls: type, attr: str, stop: Collection[type] | None = None, monkey_patched: Collection[str] | None = None
) -> type | None:
    """Return the first class in the method resolution order that defines an attribute, or None.

    The search ends at a class in `stop`. That class counts only if the attribute's value comes from a module outside
    `monkey_patched`.
    """
    for base in cls.__mro__:
        if base in (stop or ()):
            home = getattr(vars(base).get(attr), "__module__", None)
            return None if home in (None, *(monkey_patched or ())) else base
        if attr in vars(base):
            return base
    return None
