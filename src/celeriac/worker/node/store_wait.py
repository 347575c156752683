"""The wait of a stopping node for a store that does not take the outcomes of finished tasks."""

from __future__ import annotations

import logging
from math import inf

from celeriac._core.engine.state import EngineState
from celeriac._core.model.runs.shutdown import STORE_WAIT_S

log = logging.getLogger("celeriac.worker")

_NOTE_AFTER_S = 2.0
"""The delay before the warning, because every outcome waits for a moment."""


class StoreWait:
    """Keeps `EngineState.awaits_store` up to date during a shutdown, and logs what the node waits for."""

    def __init__(self, state: EngineState) -> None:
        self._state = state
        self._began_at = inf
        self._is_noted = False

    def update(self, outcome_count: int, now: float) -> bool:
        """Note how many outcomes wait for a store at a monotonic time. Return whether the wait has just ended."""
        state = self._state
        self._began_at = min(self._began_at, now) if outcome_count else inf
        ends_at = state.ends_at if state.ends_at < inf else self._began_at + STORE_WAIT_S

        was_waiting = state.awaits_store
        state.awaits_store = outcome_count > 0 and now < ends_at

        if self.waited_s(now) >= _NOTE_AFTER_S and not self._is_noted and state.awaits_store:
            self._is_noted = True
            text = (
                "The outcomes of %d finished tasks are not stored yet, so the shutdown waits for up to %.0f s more. "
                "Another signal ends the wait, and those tasks then run again."
            )
            fields = {"action": "shutdown_awaits_store", "count": outcome_count}
            log.warning(text, outcome_count, ends_at - now, extra=fields)
        return was_waiting and not state.awaits_store

    def waited_s(self, now: float) -> float:
        """Return for how long outcomes have been waiting during the shutdown, without a break."""
        return max(0.0, now - self._began_at)
