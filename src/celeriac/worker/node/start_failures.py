"""Detection of a worker whose children cannot start at all."""

from __future__ import annotations

import logging

from celeriac.core.engine.events import StopRequested
from celeriac.core.engine.state import EngineState

log = logging.getLogger("celeriac.worker")

_ATTEMPTS_MAX = 3


class StartFailures:
    """Stops a node none of whose children has ever started. Once one has, failures are retried with backoff."""

    def __init__(self) -> None:
        self.is_settled = False
        """Whether a child has started, or the node has given up."""

    def on_died(self, state: EngineState, child_id: int, status: str) -> list[StopRequested]:
        """Return a stop request if this death was the child's last attempt. SIGKILL comes from outside, and never is."""
        child = state.children.get(child_id)
        if self.is_settled or child is None or child.failures + 1 < _ATTEMPTS_MAX or "SIGKILL" in status:
            return []
        if any(not sibling.failures for sibling in state.children.values()):  # it may be loading a model
            return []
        self.is_settled = True
        text = "no child process could start in %d attempts (%s; its error is logged above); the worker exits"
        log.critical(text, _ATTEMPTS_MAX, status, extra={"action": "children_cannot_start"})
        return [StopRequested(0.0, 1)]
