"""The converters that give the values of a durable step their annotated types."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, NamedTuple

from celeriac.model.introspection import resolved_hints, signature_of
from celeriac.wire.converters import Converter, make_strict_converter


class StepConverters(NamedTuple):
    """The converters of a function. Each is None without an annotation, which leaves a value as it was decoded."""

    value: Converter | None = None
    """For its return value."""
    cursor: Converter | None = None
    """For its first parameter."""


def converters_of(function: Any) -> StepConverters:
    """Return the converters of any callable. A class returns its own instances."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, FunctionType):
        return _converters_of_function(function, is_method=False)
    if isinstance(function, type):
        return StepConverters(value=make_strict_converter(function))
    if hasattr(type(function), "apply_async"):  # a task
        function = function.run
    if callable(function) and not inspect.isroutine(function):
        function = function.__call__
    plain = getattr(function, "__func__", function)
    if not isinstance(plain, FunctionType):
        return StepConverters()
    return _converters_of_function(plain, is_method=plain is not function)


def _converters_of_function(function: FunctionType, *, is_method: bool) -> StepConverters:
    return StepConverters() if function.__name__ == "<lambda>" else _read_converters(function, is_method=is_method)


@lru_cache(maxsize=1024)
def _read_converters(function: Callable[..., Any], *, is_method: bool) -> StepConverters:
    hints = resolved_hints(function)
    first = Any
    with suppress(TypeError, ValueError, IndexError):  # it has no such parameter
        first = hints.get([*signature_of(function).parameters][is_method], Any)
    return StepConverters(value=make_strict_converter(hints.get("return", Any)), cursor=make_strict_converter(first))
