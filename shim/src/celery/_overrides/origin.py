"""Telling a program's methods from those of Celeriac and this package."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable
from functools import cached_property
from types import FunctionType
from typing import Any

_PACKAGES = frozenset({"celery", "celeriac"})


def function_of(method: Any) -> Any:
    """Return the function inside a class method, static method or cached property. Anything else is unchanged."""
    if type(method) in (classmethod, staticmethod):
        return method.__func__
    return method.func if type(method) is cached_property else method


def is_foreign(method: Any) -> bool:
    """Return whether a class attribute is a method that was written elsewhere."""
    function = function_of(method)
    if type(function) is not FunctionType:  # such as a mock, a partial method, or a wrapper of the package wrapt
        is_method = callable(function) or hasattr(function, "func")
        return is_method and type(function).__module__.partition(".")[0] not in {*_PACKAGES, "builtins"}
    # Not `__module__`, which `functools.wraps` copies from the original.
    package = function.__globals__.get("__name__", "").partition(".")[0]
    if package in sys.stdlib_module_names:  # a decorator, such as `contextmanager`
        return is_foreign(getattr(function, "__wrapped__", None))
    return package not in _PACKAGES


def has_foreign(cls: type, names: Iterable[str]) -> bool:
    """Return whether one of these methods of a class, which may inherit it, was written elsewhere."""
    return any(is_foreign(inspect.getattr_static(cls, name, None)) for name in names)
