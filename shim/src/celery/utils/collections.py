"""Mappings with attribute access, and a set with limits."""

from __future__ import annotations

import collections
import heapq
import time
from collections import OrderedDict
from collections.abc import Hashable, Iterable, Iterator, Mapping, MutableMapping
from typing import Any


class AttributeDictMixin:
    """A mixin for mappings, in which ``d.name`` is the same as ``d["name"]``."""

    def __getattr__(self: Any, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}") from None

    def __setattr__(self: Any, name: str, value: Any) -> None:
        self[name] = value


class AttributeDict(dict[str, Any], AttributeDictMixin):
    """A dictionary in which ``d.name`` is the same as ``d["name"]``."""


class DictAttribute(AttributeDictMixin, MutableMapping[str, Any]):
    """A mapping of the attributes of `obj`."""

    obj: Any = None

    def __init__(self, obj: Any) -> None:
        vars(self)["obj"] = obj

    def __getitem__(self, key: str) -> Any:
        try:
            return getattr(self.obj, key)
        except AttributeError:
            raise KeyError(key) from None

    def __setitem__(self, key: str, value: Any) -> None:
        setattr(self.obj, key, value)

    def __delitem__(self, key: str) -> None:
        delattr(self.obj, key)

    def __iter__(self) -> Iterator[str]:
        return iter(dir(self.obj))

    def __len__(self) -> int:
        return len(dir(self.obj))


class ChainMap(collections.ChainMap[Any, Any]):
    """A view of several mappings, of which the first takes all changes."""

    @property
    def changes(self) -> MutableMapping[Any, Any]:
        """The first mapping."""
        return self.maps[0]

    @property
    def defaults(self) -> list[Any]:
        """The other mappings."""
        return self.maps[1:]

    def add_defaults(self, d: Any) -> None:
        """Add a mapping that takes precedence over the other defaults."""
        self.maps.insert(1, force_mapping(d))


def force_mapping(m: Any) -> Any:
    """Return a mapping unchanged, and any other object as a mapping of its attributes."""
    return m if isinstance(m, Mapping) else DictAttribute(m)


def lpmerge(L: dict[Any, Any], R: Mapping[Any, Any]) -> dict[Any, Any]:  # noqa: N803 - Celery's names
    """Update `L` with the values of `R` that are not None, and return it."""
    L.update((key, value) for key, value in R.items() if value is not None)
    return L


class LimitedSet:
    """A set that drops its oldest items.

    Args:
        maxlen: The greatest number of items, or 0 for no limit.
        expires: The seconds after which `add` and `purge` drop an item, or 0 for never.
        data: The first items, as for `update`.
        minlen: The number of items that are kept even if they have expired.
    """

    def __init__(self, maxlen: int = 0, expires: float = 0, data: Any = None, minlen: int = 0) -> None:
        self.maxlen, self.expires, self.minlen = maxlen or 0, expires or 0, minlen or 0
        if not 0 <= self.minlen <= self.maxlen or self.expires < 0:
            raise ValueError("LimitedSet needs 0 <= minlen <= maxlen, and expires >= 0")
        self._added_at: OrderedDict[Hashable, float] = OrderedDict()  # oldest first
        self.update(data or ())

    def add(self, item: Hashable, now: float | None = None) -> None:
        """Add or renew an item. `now` is a value of `time.monotonic`."""
        now = now or time.monotonic()
        self.discard(item)
        # The items are kept in the order of their times, so one that is older than the newest is merged in.
        if self._added_at and now < next(reversed(self._added_at.values())):
            self._added_at = OrderedDict(heapq.merge(self._added_at.items(), [(item, now)], key=lambda pair: pair[1]))
        else:
            self._added_at[item] = now
        self.purge(now)

    def update(self, other: Iterable[Hashable]) -> None:
        """Add items. Those of another `LimitedSet`, or of a dictionary like that of `as_dict`, keep their times."""
        other = other.as_dict() if isinstance(other, LimitedSet) else other
        for item in other:
            self.add(item, other[item] if isinstance(other, dict) else None)

    def discard(self, item: Hashable) -> None:
        """Remove an item if it is there."""
        self._added_at.pop(item, None)

    pop_value = discard

    def pop(self, default: Any = None) -> Any:
        """Remove and return the oldest item, or return `default` if there is none."""
        return self._added_at.popitem(last=False)[0] if self._added_at else default

    def purge(self, now: float | None = None) -> None:
        """Drop the items that exceed `maxlen` or have expired."""
        deadline = (now or time.monotonic()) - self.expires
        # The oldest item is dropped while the set is too large, or while it has expired and more than `minlen` remain.
        while 0 < self.maxlen < len(self) or (
            self.expires and len(self) > self.minlen and next(iter(self._added_at.values())) <= deadline
        ):
            self.pop()

    def clear(self) -> None:
        """Remove all items."""
        self._added_at.clear()

    def as_dict(self) -> dict[Hashable, float]:
        """Return the time at which each item was added."""
        return dict(self._added_at)

    def __contains__(self, item: object) -> bool:
        return item in self._added_at

    def __iter__(self) -> Iterator[Any]:
        return iter(list(self._added_at))

    def __len__(self) -> int:
        return len(self._added_at)

    def __eq__(self, other: object) -> bool:
        return self._added_at == other._added_at if isinstance(other, LimitedSet) else NotImplemented

    __hash__ = None  # type: ignore[assignment]  # it changes
