"""The codecs that give the values of a durable step their annotated types."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, NamedTuple

from celeriac._core.model.calls.introspection import resolved_hints, signature_of
from celeriac._core.wire.codec.codec import Codec, codec_of


class StepCodecs(NamedTuple):
    """The codecs of a function. Each is None without an annotation, which leaves a value as it was decoded."""

    value: Codec | None = None
    """For its return value."""
    cursor: Codec | None = None
    """For its first parameter."""


def codecs_of(function: Any) -> StepCodecs:
    """Return the codecs of any callable. A class returns its own instances."""
    while isinstance(function, partial):
        function = function.func

    if isinstance(function, FunctionType):
        return _codecs_of_function(function, is_method=False)
    if isinstance(function, type):
        return StepCodecs(value=codec_of(function))

    if hasattr(type(function), "apply_async"):  # a task
        function = function.run
    if callable(function) and not inspect.isroutine(function):
        function = function.__call__

    plain = getattr(function, "__func__", function)
    if not isinstance(plain, FunctionType):
        return StepCodecs()
    return _codecs_of_function(plain, is_method=plain is not function)


def _codecs_of_function(function: FunctionType, *, is_method: bool) -> StepCodecs:
    return StepCodecs() if function.__name__ == "<lambda>" else _read_codecs(function, is_method=is_method)


@lru_cache(maxsize=1024)
def _read_codecs(function: Callable[..., Any], *, is_method: bool) -> StepCodecs:
    hints = resolved_hints(function)
    first = Any
    with suppress(TypeError, ValueError, IndexError):  # it has no such parameter
        first = hints.get([*signature_of(function).parameters][is_method], Any)
    return StepCodecs(value=codec_of(hints.get("return", Any)), cursor=codec_of(first))
