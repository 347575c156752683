"""Node state that remote control changes: the queues to consume from and the revoked tasks.

Both last only as long as the node. Revocations that must outlive it are kept in the store, if the store supports that.

Tasks are revoked by id or by stamp: ``revoke_by_stamped_headers`` revokes all calls that have one of the given values
in a stamped header.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.engine.events import TasksCancelled
from celeriac._core.engine.state import EngineState
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.marks.cancel_scope import REVOKED_MAX, revocable_ids, with_revocations
from celeriac._core.model.message import Delivery, Message
from celeriac._core.model.ports import OptionalState
from celeriac._core.runtime.recent import RecentDict
from celeriac._core.wire.protocol2 import decode_stamps

STAMPS_MAX = 10_000
"""The number of most recently revoked stamp values that are remembered."""


class SetQueues(Struct, frozen=True):
    """A mailbox event: consume from exactly these queues."""

    queues: tuple[str, ...]


class StampsRevoked(Struct, frozen=True):
    """A mailbox event: tasks with one of these stamps are revoked. With `terminate`, running ones are terminated."""

    headers: Mapping[str, list[Any]]
    terminate: bool = False
    signal: str = "SIGTERM"


class RevokedStamps:
    """A bounded set of revoked stamp values."""

    def __init__(self) -> None:
        self.values = RecentDict[tuple[str, str], None](STAMPS_MAX)

    def add(self, headers: Mapping[str, list[Any]]) -> None:
        """Add stamp values, evicting the oldest beyond `STAMPS_MAX`."""
        self.values.update({(name, str(value)): None for name, values in headers.items() for value in values})

    def cover(self, stamps: Mapping[str, Any]) -> bool:
        """Return whether any value of the given stamps is revoked."""
        return any(
            (name, str(value)) in self.values
            for name, values in stamps.items()
            for value in (values if isinstance(values, (list, tuple)) else (values,))
        )


class RevokedTasks:
    """The tasks that must not run on this node, by id or by stamp.

    Args:
        keeps_ids: Whether to remember ids as well as stamps, because no store does.
        store: The state store that keeps the revoked ids, if the node goes on claiming while that store is down. The
            object is told of each revoked id, so that it knows the id during an outage too.
    """

    def __init__(self, keeps_ids: bool, store: OptionalState | None = None) -> None:
        self._store = store
        self._stamps = RevokedStamps()
        self._keeps_ids = keeps_ids
        self._ids = RecentDict[str, float](REVOKED_MAX)
        self.any = False
        """Whether any revocation is remembered here. While it is False, the node does not call `apply_to`."""

    def note(self, event: TasksCancelled | StampsRevoked, state: EngineState) -> TasksCancelled:
        """Record a revocation and return the engine event for the tasks that the node holds."""
        if isinstance(event, StampsRevoked):
            self.any = True
            self._stamps.add(event.headers)
            # The engine knows only ids, not stamps.
            return cancelled_in(state, event)
        if self._keeps_ids:
            self.any = True
            self._ids.update(dict.fromkeys(event.ids, time.time()))
        elif self._store is not None:
            self._store.note_revoked(event.ids)
        return event

    def apply_to(self, delivery: Delivery) -> Delivery:
        """Return the delivery, as cancelled if one of these revocations applies to it."""
        if times := self._ids.among(revocable_ids(delivery.message)):
            delivery = with_revocations(delivery, times)
        if self._stamps.values and self._stamps.cover(stamps_of(delivery.message)):
            delivery = replace(delivery, cancelled=True)
        return delivery


def stamps_of(message: Message) -> Mapping[str, Any]:
    """Return the stamps of a message, or none if they cannot be decoded."""
    try:
        return decode_stamps(message)
    except CeleriacError:
        return {}


def cancelled_in(state: EngineState, revoked: StampsRevoked) -> TasksCancelled:
    """Return a cancellation for the node's tasks that have one of the revoked stamps."""
    wanted = RevokedStamps()
    wanted.add(revoked.headers)
    in_flight = [job for child in state.children.values() for job in child.in_flight.values()] + state.backlog
    found = (job.head.id for job in in_flight if wanted.cover(stamps_of(job.arrival.delivery.message)))
    return TasksCancelled(tuple(found), revoked.terminate, revoked.signal)
