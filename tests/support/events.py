"""Collect worker events in tests."""

from __future__ import annotations

import threading
from types import TracebackType
from typing import Any

from celeriac import Celeriac
from celeriac.events.receiver import Receiver
from celeriac.events.state import State
from support.waiting import eventually


class Listener:
    """A context manager that collects the events of an app's workers on a thread."""

    def __init__(self, app: Celeriac, routing_key: str = "#") -> None:
        self.events: list[dict[str, Any]] = []
        self.state = State()
        self.receiver: Receiver = app.events.Receiver(handlers={"*": self._on_event}, routing_key=routing_key)
        self._thread = threading.Thread(target=self.receiver.capture, daemon=True)

    def _on_event(self, event: dict[str, Any]) -> None:
        # Update the state first, because a test queries it as soon as it sees the event.
        self.state.event(event)
        self.events.append(event)

    def of(self, kind: str, uuid: str | None = None) -> list[dict[str, Any]]:
        """Return the events of this type, optionally for one task only."""
        return [e for e in list(self.events) if e["type"] == kind and (uuid is None or e.get("uuid") == uuid)]

    def kinds(self, uuid: str) -> list[str]:
        """Return the types of a task's events, ordered by the logical clock."""
        its = [event for event in list(self.events) if event.get("uuid") == uuid]
        return [event["type"].removeprefix("task-") for event in sorted(its, key=lambda event: event["clock"])]

    def the(self, kind: str, uuid: str | None = None) -> dict[str, Any]:
        """Wait for the first event of this type, and return it."""
        events: list[dict[str, Any]] = eventually(lambda: self.of(kind, uuid))
        return events[0]

    def __enter__(self) -> Listener:  # noqa: PYI034 - typing has Self from 3.11 only
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.receiver.stop()
        self._thread.join(10)
