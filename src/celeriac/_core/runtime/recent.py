"""A dictionary of bounded size."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import TypeVar

_K = TypeVar("_K")
_V = TypeVar("_V")


class RecentDict(OrderedDict[_K, _V]):
    """A dictionary of the `size_max` keys that were set last, from the oldest to the newest. Writers need a lock."""

    def __init__(self, size_max: int) -> None:
        super().__init__()
        self._size_max = size_max

    def __setitem__(self, key: _K, value: _V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._size_max:
            self.popitem(last=False)

    def among(self, keys: Iterable[_K]) -> dict[_K, _V]:
        """Return the entries of those of `keys` that have a value other than None."""
        return {key: value for key in keys if (value := self.get(key)) is not None}
