"""The arguments of `Task.delay_many`: two iterables, of which each item belongs to one call.

The positional arguments of a call are always a tuple. A list, a string or a dict in that place is refused, because it
could as well be meant as the task's only argument.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import zip_longest
from typing import Any

from celeriac.app.sending import copied_value

_MISSING: Any = object()
_ONLY_TEXT = frozenset({str})
_NOT_CALLS = (str, bytes, Mapping)
"""Iterables whose items are never the arguments of calls."""


def calls_of(
    task: str, all_args: Iterable[tuple[Any, ...]] | None, all_kwargs: Iterable[Mapping[str, Any]] | None
) -> Iterator[tuple[tuple[Any, ...], dict[str, Any]]]:
    """Yield the arguments of each call, as ``delay(*args, **kwargs)`` would get them. It reads no item ahead.

    Raises:
        TypeError: Neither iterable is given, or one of them or an item has the wrong type.
        ValueError: The iterables have different lengths.
    """
    if all_args is None and all_kwargs is None:
        raise TypeError(f"delay_many of {task} needs args, with a tuple for each call, or kwargs, with a dict for each")
    _check_iterable(task, "args", all_args, "a tuple")
    _check_iterable(task, "kwargs", all_kwargs, "a dict")

    pairs = zip_longest(
        () if all_args is None else all_args, () if all_kwargs is None else all_kwargs, fillvalue=_MISSING
    )
    for index, (item, mapping) in enumerate(pairs):
        args = item
        if type(item) is not tuple:
            args = () if all_args is None else _as_args(task, index, item)
        kwargs = {} if all_kwargs is None else _as_kwargs(task, index, mapping)
        yield args, kwargs


def read_ahead(
    task: str, all_args: Iterable[tuple[Any, ...]] | None, all_kwargs: Iterable[Mapping[str, Any]] | None
) -> tuple[list[tuple[Any, ...]], list[dict[str, Any]]]:
    """Return both iterables as lists, for a send on another thread. Raises as `calls_of` does.

    The values are copied, because a generator may change a list after it has yielded that.
    """
    read_args = []
    read_kwargs = []
    for args, kwargs in calls_of(task, all_args, all_kwargs):
        read_args.append(tuple(map(copied_value, args)))
        read_kwargs.append({name: copied_value(value) for name, value in kwargs.items()})
    return read_args, read_kwargs


def _check_iterable(task: str, name: str, given: object, item: str) -> None:
    if given is not None and (isinstance(given, _NOT_CALLS) or not isinstance(given, Iterable)):
        raise TypeError(
            f"delay_many of {task}: {name} must be an iterable with {item} for each call, not {type(given).__name__}"
        )


def _as_args(task: str, index: int, item: object) -> tuple[Any, ...]:
    if item is _MISSING:
        raise ValueError(f"delay_many of {task}: args has {index} items and kwargs has more; give one of each per call")
    if isinstance(item, tuple):
        return tuple(item)

    # The value stays out of the error, because it may be a secret.
    advice = "to pass each item as the only argument, write [(item,) for item in items]"
    if isinstance(item, Mapping):
        advice += "; to pass it as keyword arguments, write kwargs=items"
    elif isinstance(item, list):
        advice += "; to pass its elements as the arguments, write map(tuple, items)"
    raise TypeError(f"delay_many of {task}: args[{index}] must be a tuple, not {type(item).__name__}; {advice}")


def _as_kwargs(task: str, index: int, item: object) -> dict[str, Any]:
    if item is _MISSING:
        raise ValueError(f"delay_many of {task}: kwargs has {index} items and args has more; give one of each per call")
    if not isinstance(item, (dict, Mapping)):  # `dict` first, because the other check is slow
        raise TypeError(f"delay_many of {task}: kwargs[{index}] must be a mapping, not {type(item).__name__}")

    kwargs = dict(item)
    if not _ONLY_TEXT.issuperset(map(type, kwargs)) and not all(isinstance(name, str) for name in kwargs):
        raise TypeError(f"delay_many of {task}: the keys of kwargs[{index}] must be strings")
    return kwargs
