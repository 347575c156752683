"""Functional helpers that Celery programs use. Most come from kombu."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext as DummyContext  # noqa: N812 - Celery's name
from itertools import chain, islice, pairwise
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
from vine import promise

from celeriac._core.model.calls.introspection import signature_of
from celeriac._core.rules.prepare import ArgumentCheck

T = TypeVar("T")


def noop(*_args: Any, **_kwargs: Any) -> None:
    """Accept any arguments and do nothing."""


def maybe(typ: Callable[[Any], T], val: Any) -> T | None:
    """Return ``typ(val)``, or None if `val` is None."""
    return None if val is None else typ(val)


def first(predicate: Callable[[T], object] | None, it: Iterable[T]) -> T | None:
    """Return the first value that satisfies `predicate` (by default, that is not None), or None if none does."""
    accepts = predicate or (lambda value: value is not None)
    return next((value for value in it if accepts(value)), None)


def firstmethod(method: str, on_call: Callable[..., Any] | None = None) -> Callable[..., Any]:
    """Return a function that calls `method` on each given object and returns the first result that is not None."""

    def ask(objects: Iterable[Any], *args: Any, **kwargs: Any) -> Any:
        for one in objects:
            asked = getattr(maybe_evaluate(one), method, None)
            if asked is None:
                continue
            answer = asked(*args, **kwargs) if on_call is None else on_call(asked, *args, **kwargs)
            if answer is not None:
                return answer
        return None

    return ask


def chunks(it: Iterator[T], n: int) -> Iterator[list[T]]:
    """Yield lists of `n` values. The last may be shorter."""
    for value in it:
        yield [value, *islice(it, n - 1)]


def lookahead(it: Iterable[T]) -> Iterator[tuple[T, T | None]]:
    """Iterate over each value paired with the next one, and the last paired with None."""
    return pairwise(chain(it, [None]))  # type: ignore[list-item]


def padlist(container: Iterable[T], size: int, default: T | None = None) -> list[T | None]:
    """Return exactly `size` values, truncating or padding with `default`."""
    found: list[T | None] = [*islice(container, size)]
    return found + [default] * (size - len(found))


def uniq(it: Iterable[T]) -> Iterator[T]:
    """Iterate over the distinct values in order of first appearance."""
    return iter(dict.fromkeys(it))


def regen(it: Iterable[T]) -> list[T] | tuple[T, ...]:
    """Return `it` as a sequence that can be iterated more than once."""
    return it if isinstance(it, (list, tuple)) else [*it]


def fun_accepts_kwargs(fun: Callable[..., Any]) -> bool:
    """Return whether a function accepts arbitrary keyword arguments."""
    return any(one.kind is one.VAR_KEYWORD for one in signature_of(fun).parameters.values())


def head_from_fun(fun: Callable[..., Any], bound: bool = False) -> Callable[..., None]:
    """Return a function that raises TypeError for arguments that `fun` refuses. `bound` skips its first parameter."""
    check = ArgumentCheck(fun, getattr(fun, "__name__", "function"), skip_first=bound)
    return lambda *args, **kwargs: check(args, kwargs)


def arity_greater(fun: Callable[..., Any], n: int) -> bool:
    """Return whether a function accepts more than `n` positional arguments."""
    spec = inspect.getfullargspec(fun)
    return spec.varargs is not None or len(spec.args) > n


def fun_takes_argument(name: str, fun: Callable[..., Any], position: int | None = None) -> bool:
    """Return whether a function can take an argument.

    A function with ``*args`` or ``**kwargs`` always can. Any other must have a parameter at `position`, counted from 1.
    If no position is given, it must have a parameter called `name`.
    """
    spec = inspect.getfullargspec(fun)
    return bool(spec.varargs or spec.varkw) or (len(spec.args) >= position if position else name in spec.args)


def pass1(arg: T, *_args: Any, **_kwargs: Any) -> T:
    """Return the first argument."""
    return arg


def is_numeric_value(value: object) -> bool:
    """Return whether a value is an int or a float, and not a bool."""
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def mattrgetter(*attrs: str) -> Callable[[Any], dict[str, Any]]:
    """Return a function that gives these attributes of an object by name, with None for those that it lacks."""
    return lambda obj: {name: getattr(obj, name, None) for name in attrs}


def evaluate_promises(it: Iterable[Any]) -> Iterator[Any]:
    """Iterate over the values, calling those that are promises."""
    return (value() if isinstance(value, promise) else value for value in it)


def seq_concat_item(seq: Sequence[T], item: T) -> Sequence[T]:
    """Return a copy of a tuple or list with one more item."""
    return (*seq, item) if isinstance(seq, tuple) else [*seq, item]


def seq_concat_seq(a: Sequence[T], b: Sequence[T]) -> Sequence[T]:
    """Concatenate two sequences. The result has the type of the longer one, or of `a`."""
    kind: Any = type(b if len(b) > len(a) else a)
    return kind([*a, *b])


class mlazy(lazy):  # noqa: N801 - Celery's name
    """A `lazy` value that is computed once."""

    evaluated = False

    def evaluate(self) -> Any:
        """Return the value."""
        if not self.evaluated:
            self._value, self.evaluated = super().evaluate(), True
        return self._value
