"""Brokers that a test opens and need not close."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, TypeVar

B = TypeVar("B")


def opened(adapter: Any) -> closing[Any]:
    """Open an adapter for a ``with`` block, which closes it."""
    adapter.open()
    return closing(adapter)


@contextmanager
def opener(make: Callable[..., B]) -> Iterator[Callable[..., B]]:
    """Yield a function that creates and opens a broker with `make`. All are closed on exit."""
    brokers: list[Any] = []

    def open_one(*args: Any, **options: Any) -> B:
        broker: Any = make(*args, **options)
        brokers.append(broker)
        broker.open()
        return broker  # type: ignore[no-any-return]

    yield open_one
    for broker in brokers:
        broker.close()
