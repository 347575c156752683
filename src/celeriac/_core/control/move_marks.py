"""The mark with which ``celeriac migrate`` keeps workers, schedulers and senders away from a store."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected, CeleriacError, ImproperlyConfigured
from celeriac._core.model.ports import Backend, Broker
from celeriac._core.model.ports.transfer import StoredKey, Transfer

MOVE_PREFIX = "migrate:"
"""Begins all keys that a move writes for itself."""
MARK_KEY = MOVE_PREFIX + "mark"


class MoveMark(msgspec.Struct, frozen=True):
    """One move. Its source keeps the mark, and its destination has it until the move is complete."""

    id: str
    source: str
    destination: str
    started_at: float
    is_on_source: bool = True
    is_complete: bool = False
    """Set only in the destination's record of the move."""

    def refusal(self) -> str:
        """Return why the store that has this mark must not be used, and what to do."""
        if self.is_on_source:
            return (
                f"{self.source} was moved to {self.destination}; change the settings that name it, or run "
                "`celeriac migrate --unmark URL` to use it again instead of its copy"
            )
        return f"the move from {self.source} to {self.destination} is not complete; run `celeriac migrate` again"


def read_mark(store: Transfer, key: str = MARK_KEY) -> MoveMark | None:
    """Return the mark under a key, if there is one."""
    (value,) = store.read_keys([key])
    return msgspec.json.decode(value, type=MoveMark) if value else None


def write_mark(stores: Iterable[Transfer], mark: MoveMark | None, key: str = MARK_KEY) -> None:
    """Write a mark to each store, or with None remove it."""
    entry = StoredKey(key, b"", ttl_s=1.0) if mark is None else StoredKey(key, msgspec.json.encode(mark), ttl_s=None)
    for store in stores:
        store.write_keys([entry])


def refuse_marked(*stores: Broker | Backend | None) -> None:
    """Raise ImproperlyConfigured if one of the stores has a mark. Those that can have one are opened."""
    for store in filter(None, stores):
        mark = None
        with suppress(CeleriacError):  # whatever needs an unusable store reports that
            if store.facts.is_movable:
                store.open()
                mark = read_mark(store.transfer())
        if mark is not None:
            raise ImproperlyConfigured(mark.refusal())


def refuse_moved_broker(broker: Broker) -> None:
    """Raise BrokerMisconfigured if an open broker is the source of a move. Also raises BrokerUnavailable.

    A destination may be sent to before its move is complete, because workers will come there.
    """
    if not broker.facts.is_movable:
        return
    try:
        mark = read_mark(broker.transfer())
    except (BrokerMisconfigured, BrokerRejected):  # a sender needs no right to read keys
        return
    if mark is not None and mark.is_on_source:
        raise BrokerMisconfigured(mark.refusal())
