"""Listening to workers in tests."""

from __future__ import annotations

import threading
from types import TracebackType
from typing import Any

from celeriac import Celeriac
from celeriac.events.receiver import Receiver
from celeriac.events.state import State
from support.waiting import eventually


class Listener:
    """Collects all events of an app's workers, on a thread, from the start of its block on."""

    def __init__(self, app: Celeriac, routing_key: str = "#") -> None:
        self.events: list[dict[str, Any]] = []
        self.state = State()
        self.receiver: Receiver = app.events.Receiver(handlers={"*": self._heard}, routing_key=routing_key)
        self._thread = threading.Thread(target=self.receiver.capture, daemon=True)

    def _heard(self, event: dict[str, Any]) -> None:
        # In this order: who sees an event here asks next what the state knows of it.
        self.state.event(event)
        self.events.append(event)

    def of(self, kind: str, uuid: str | None = None) -> list[dict[str, Any]]:
        """The events of this type, and of this task."""
        return [e for e in list(self.events) if e["type"] == kind and (uuid is None or e.get("uuid") == uuid)]

    def kinds(self, uuid: str) -> list[str]:
        """What was told of a task, in the order of the logical clock."""
        its = [event for event in list(self.events) if event.get("uuid") == uuid]
        return [event["type"].removeprefix("task-") for event in sorted(its, key=lambda event: event["clock"])]

    def the(self, kind: str, uuid: str | None = None) -> dict[str, Any]:
        """The first event of this type, when it has come."""
        found: list[dict[str, Any]] = eventually(lambda: self.of(kind, uuid))
        return found[0]

    def __enter__(self) -> Listener:  # noqa: PYI034 - typing has Self from 3.11 only
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.receiver.stop()
        self._thread.join(10)
