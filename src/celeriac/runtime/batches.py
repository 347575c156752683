"""Splitting of a sequence for requests of a limited size."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

T = TypeVar("T")


def batched(items: Sequence[T], size: int) -> list[list[T]]:
    """Split `items` into lists of at most `size`, keeping their order. No list is empty."""
    return [list(items[start : start + size]) for start in range(0, len(items), size)]
