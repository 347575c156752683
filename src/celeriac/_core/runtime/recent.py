"""Collections that keep only their most recently added members."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import Generic, TypeVar

_T = TypeVar("_T")


class RecentSet(Generic[_T]):
    """A set of at most `size_max` members, which iterates from the oldest to the newest."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._members: OrderedDict[_T, None] = OrderedDict()

    def update(self, members: Iterable[_T]) -> None:
        """Add members as the newest, also those that are present, and drop the oldest beyond the limit."""
        for member in members:
            self._members[member] = None
            self._members.move_to_end(member)
        while len(self._members) > self._size_max:
            self._members.popitem(last=False)

    def __contains__(self, member: object) -> bool:
        return member in self._members

    def __iter__(self) -> Iterator[_T]:
        return iter(self._members)

    def __len__(self) -> int:
        return len(self._members)


class RecentTimes:
    """The times at which the latest `size_max` names were noted."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._times: OrderedDict[str, float] = OrderedDict()

    def update(self, names: Iterable[str], at: float) -> None:
        """Note names as the newest, and drop the oldest beyond the limit."""
        for name in names:
            self._times[name] = at
            self._times.move_to_end(name)
        while len(self._times) > self._size_max:
            self._times.popitem(last=False)

    def among(self, names: Iterable[str]) -> dict[str, float]:
        """Return the times of those of `names` that are known."""
        return {name: at for name in names if (at := self._times.get(name)) is not None}
