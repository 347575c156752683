"""Splitting of a sequence for requests of a limited size."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

T = TypeVar("T")


def batched(items: Sequence[T], size: int) -> list[list[T]]:
    """Split `items` into lists of at most `size`, keeping their order. No list is empty."""
    return [list(items[start : start + size]) for start in range(0, len(items), size)]


def batched_by_size(
    items: Iterable[T], count_max: int, size_max: int, size_of: Callable[[T], int]
) -> Iterator[list[T]]:
    """Yield lists of at most `count_max` items whose sizes add up to at most `size_max`. A larger item is alone."""
    batch: list[T] = []
    total = 0
    for item in items:
        size = size_of(item)
        if batch and (len(batch) == count_max or total + size > size_max):
            yield batch
            batch = []
            total = 0
        batch.append(item)
        total += size
    if batch:
        yield batch
