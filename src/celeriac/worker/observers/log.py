"""The log lines for received and revoked tasks. Children log the other outcomes themselves."""

from __future__ import annotations

from celeriac._core.engine.effects import FinalState
from celeriac._core.logs.tasks import shows_received_arguments, task_received, task_revoked
from celeriac._core.model.message import Delivery, Head
from celeriac._core.model.states import REVOKED
from celeriac.worker.observers.base import NodeObserver


class TaskLogger(NodeObserver):
    """Logs each task that a node receives or revokes, at the level INFO."""

    needs_summary = False

    def __init__(self) -> None:
        self._heads: list[Head] = []

    def shows_arguments(self) -> bool:
        """Return whether the format or a handler of the log may show them."""
        return shows_received_arguments()

    def on_received(self, delivery: Delivery, head: Head | None) -> None:
        """Note the task. The node logs a malformed message as an error."""
        if head is not None:
            self._heads.append(head)

    def before_dispatch(self) -> None:
        """Log the tasks together, before a child can log an outcome."""
        heads = self._heads
        self._heads = []
        task_received(*heads)

    def on_ended(self, head: Head, delivery: Delivery | None, final: FinalState) -> None:
        """Log a revocation. The node logs the failures that it decides as errors."""
        if final.state != REVOKED:
            return

        reason = ", ".join(final.args)
        # The error of a plain revocation has Celery's text, which would only repeat the word before it.
        task_revoked(head, "on request" if reason == "revoked" else reason)
