"""Small functions that programs for Celery use; most are kombu's."""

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

from celeriac.model.introspection import signature_of

T = TypeVar("T")

__all__ = [
    "LRUCache",
    "chunks",
    "dictfilter",
    "first",
    "firstmethod",
    "fun_accepts_kwargs",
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
    """Do nothing with whatever is given."""


def maybe(kind: Callable[[Any], T], value: Any) -> T | None:
    """`value` as `kind` makes it; None stays None."""
    return None if value is None else kind(value)


def first(predicate: Callable[[T], object] | None, values: Iterable[T]) -> T | None:
    """The first value that `predicate` accepts, or the first that is not None; None if there is none."""
    accepts = predicate or (lambda value: value is not None)
    return next((value for value in values if accepts(value)), None)


def firstmethod(method: str, on_call: Callable[..., Any] | None = None) -> Callable[..., Any]:
    """A function that calls `method` of each of the objects given, and returns the first answer that is not None."""

    def ask(objects: Iterable[Any], *args: Any, **kwargs: Any) -> Any:
        for one in objects:
            asked = getattr(maybe_evaluate(one), method)
            answer = asked(*args, **kwargs) if on_call is None else on_call(asked, *args, **kwargs)
            if answer is not None:
                return answer
        return None

    return ask


def chunks(values: Iterator[T], size: int) -> Iterator[list[T]]:
    """Lists of `size` values each; the last may be shorter."""
    for value in values:
        yield [value, *islice(values, size - 1)]


def lookahead(values: Iterable[T]) -> Iterator[tuple[T, T | None]]:
    """Each value with the next; None follows the last."""
    rest = iter(values)
    for value in rest:
        current = value
        for following in rest:
            yield current, following
            current = following
        yield current, None


def padlist(values: Iterable[T], size: int, default: T | None = None) -> list[T | None]:
    """Exactly `size` values: cut, or filled up with `default`."""
    found: list[T | None] = [*islice(values, size)]
    return found + [default] * (size - len(found))


def uniq(values: Iterable[T]) -> Iterator[T]:
    """Each value once, in the order of their first appearance."""
    return iter(dict.fromkeys(values))


def regen(values: Iterable[T]) -> list[T] | tuple[T, ...]:
    """`values` so that they can be looked at more than once."""
    return values if isinstance(values, (list, tuple)) else [*values]


def fun_accepts_kwargs(function: Callable[..., Any]) -> bool:
    """True if it takes any keyword."""
    return any(one.kind is one.VAR_KEYWORD for one in signature_of(function).parameters.values())
