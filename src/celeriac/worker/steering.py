"""What remote control changes in a node beside what it holds: which queues it takes from, and what must not run.

Both live as long as the node; what must outlive it is kept in the store, where there is one for it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from celeriac.core.engine.events import TasksCancelled
from celeriac.core.engine.state import EngineState
from celeriac.model.errors import CeleriacError
from celeriac.model.message import Message
from celeriac.wire.protocol2 import decode_stamps

STAMPS_MAX = 10_000
"""So many revoked values of stamps are remembered, the newest."""
IDS_MAX = 50_000
"""So many revoked ids, where nothing else remembers them: as many as a worker of Celery does."""


class TakeFrom(Struct, frozen=True):
    """In the node's mailbox: take from these queues, and no others."""

    queues: tuple[str, ...]


class StampsRevoked(Struct, frozen=True):
    """In the node's mailbox: tasks with one of these stamps must not run; with `terminate`, running ones end."""

    headers: Mapping[str, list[Any]]
    terminate: bool = False
    signal: str = "SIGTERM"


class RevokedStamps:
    """Values of stamps whose tasks must not run."""

    def __init__(self) -> None:
        self.values: OrderedDict[tuple[str, str], None] = OrderedDict()

    def add(self, headers: Mapping[str, list[Any]]) -> None:
        """These too."""
        for name, values in headers.items():
            for value in values:
                self.values[name, str(value)] = None
                self.values.move_to_end((name, str(value)))
        while len(self.values) > STAMPS_MAX:
            self.values.popitem(last=False)

    def cover(self, stamps: Mapping[str, Any]) -> bool:
        """True if one of the values of one of these stamps is revoked."""
        return any(
            (name, str(value)) in self.values
            for name, values in stamps.items()
            for value in (values if isinstance(values, (list, tuple)) else (values,))
        )


class Barred:
    """What must not run on this node.

    :param keeps_ids: remember ids, too, since no store does
    """

    def __init__(self, keeps_ids: bool) -> None:
        self._stamps = RevokedStamps()
        self._keeps_ids = keeps_ids
        self._ids: OrderedDict[str, None] = OrderedDict()
        self.any = False
        """Whether anything was ever barred."""

    def note(self, word: TasksCancelled | StampsRevoked, state: EngineState) -> TasksCancelled:
        """Remember what must not run from now on; what it means for the tasks in a node's hands."""
        self.any = True
        if isinstance(word, StampsRevoked):
            self._stamps.add(word.headers)
            # The engine knows ids alone.
            return cancelled_in(state, word)
        if self._keeps_ids:
            for task_id in word.ids:
                self._ids[task_id] = None
                self._ids.move_to_end(task_id)
            while len(self._ids) > IDS_MAX:
                self._ids.popitem(last=False)
        return word

    def covers(self, message: Message) -> bool:
        """True if this must not run."""
        if message.id in self._ids:
            return True
        return bool(self._stamps.values) and self._stamps.cover(stamps_of(message))


def stamps_of(message: Message) -> Mapping[str, Any]:
    """The stamps of a message; none of one that cannot be read."""
    try:
        return decode_stamps(message)
    except CeleriacError:
        return {}


def cancelled_in(state: EngineState, revoked: StampsRevoked) -> TasksCancelled:
    """Of the tasks in a node's hands, those that bear the stamps."""
    wanted = RevokedStamps()
    wanted.add(revoked.headers)
    in_flight = [flight for child in state.children.values() for flight in child.in_flight.values()] + state.backlog
    found = (flight.head.id for flight in in_flight if wanted.cover(stamps_of(flight.arrival.delivery.message)))
    return TasksCancelled(tuple(found), revoked.terminate, revoked.signal)
