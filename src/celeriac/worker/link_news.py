"""What a node hears of its line to the broker."""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol, Union

from msgspec import Struct

from celeriac.model.message import Delivery, Receipt, Settled, Settlement


class Arrived(Struct, frozen=True, gc=False):
    """Deliveries for the node; answers its wish."""

    deliveries: tuple[Delivery, ...]


class Committed(Struct, frozen=True, gc=False):
    """What became of the settlements that asked for it, and of what was to be secured."""

    done: tuple[Receipt, ...]
    stale: tuple[Receipt, ...]


LinkNews = Union[Arrived, Committed]


class Trouble(Protocol):
    """Who is told about the broker's troubles."""

    def __call__(self, action: str, text: str, **fields: Any) -> None:
        """Say it, under a stable name."""
        ...


class Commit(NamedTuple):
    """What became of settlements."""

    settled: Settled
    left: tuple[Settlement, ...] = ()
    """Not committed: to be tried again."""
    fault: Exception | None = None
    """Why."""
    is_away: bool = False
    """The store did not answer; else it answered, and refused those."""
