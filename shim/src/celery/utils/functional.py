"""Functional helpers that Celery programs use. Most come from kombu."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, TypeVar

from kombu.utils.functional import (
    LRUCache,
    dictfilter,
    is_list,
    lazy,
    maybe_evaluate,
    maybe_list,
    memoize,
)

from celeriac.core.prepare import ArgumentCheck
from celeriac.model.introspection import signature_of

T = TypeVar("T")

__all__ = [
    "LRUCache",
    "chunks",
    "dictfilter",
    "first",
    "firstmethod",
    "fun_accepts_kwargs",
    "head_from_fun",
    "is_list",
    "lazy",
    "lookahead",
    "maybe",
    "maybe_evaluate",
    "maybe_list",
    "memoize",
    "noop",
    "padlist",
    "regen",
    "uniq",
]


def noop(*_args: Any, **_kwargs: Any) -> None:
    """Accept any arguments and do nothing."""


def maybe(kind: Callable[[Any], T], value: Any) -> T | None:
    """Return ``kind(value)``, or None if `value` is None."""
    return None if value is None else kind(value)


def first(predicate: Callable[[T], object] | None, values: Iterable[T]) -> T | None:
    """Return the first value that satisfies `predicate` (by default, that is not None), or None if none does."""
    accepts = predicate or (lambda value: value is not None)
    return next((value for value in values if accepts(value)), None)


def firstmethod(method: str, on_call: Callable[..., Any] | None = None) -> Callable[..., Any]:
    """Return a function that calls `method` on each given object and returns the first result that is not None."""

    def ask(objects: Iterable[Any], *args: Any, **kwargs: Any) -> Any:
        for one in objects:
            asked = getattr(maybe_evaluate(one), method)
            answer = asked(*args, **kwargs) if on_call is None else on_call(asked, *args, **kwargs)
            if answer is not None:
                return answer
        return None

    return ask


def chunks(values: Iterator[T], size: int) -> Iterator[list[T]]:
    """Yield lists of `size` values. The last may be shorter."""
    for value in values:
        yield [value, *islice(values, size - 1)]


def lookahead(values: Iterable[T]) -> Iterator[tuple[T, T | None]]:
    """Yield each value paired with the next one, and the last paired with None."""
    rest = iter(values)
    for value in rest:
        current = value
        for following in rest:
            yield current, following
            current = following
        yield current, None


def padlist(values: Iterable[T], size: int, default: T | None = None) -> list[T | None]:
    """Return exactly `size` values, truncating or padding with `default`."""
    found: list[T | None] = [*islice(values, size)]
    return found + [default] * (size - len(found))


def uniq(values: Iterable[T]) -> Iterator[T]:
    """Iterate over the distinct values in order of first appearance."""
    return iter(dict.fromkeys(values))


def regen(values: Iterable[T]) -> list[T] | tuple[T, ...]:
    """Return `values` as a sequence that can be iterated more than once."""
    return values if isinstance(values, (list, tuple)) else [*values]


def fun_accepts_kwargs(function: Callable[..., Any]) -> bool:
    """Return whether a function accepts arbitrary keyword arguments."""
    return any(one.kind is one.VAR_KEYWORD for one in signature_of(function).parameters.values())


def head_from_fun(fun: Callable[..., Any], bound: bool = False) -> Callable[..., None]:
    """Return a function that raises TypeError for arguments that `fun` refuses. `bound` skips its first parameter."""
    check = ArgumentCheck(fun, getattr(fun, "__name__", "function"), skip_first=bound)
    return lambda *args, **kwargs: check(args, kwargs)
