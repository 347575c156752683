"""The log line for each received task. Children log the outcomes themselves."""

from __future__ import annotations

from celeriac.logs.tasks import task_received
from celeriac.model.message import Delivery, Head
from celeriac.worker.observers.base import NodeObserver


class ReceivedLogger(NodeObserver):
    """Logs each task that a node receives, at the level INFO."""

    needs_summary = False

    def __init__(self) -> None:
        self._heads: list[Head] = []

    def on_received(self, delivery: Delivery, head: Head | None) -> None:
        """Note the task. The node logs a malformed message as an error."""
        if head is not None:
            self._heads.append(head)

    def before_dispatch(self) -> None:
        """Log the tasks together, before a child can log an outcome."""
        heads = self._heads
        self._heads = []
        task_received(*heads)
