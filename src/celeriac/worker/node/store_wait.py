"""The wait of a stopping node for a store that does not take the outcomes of finished tasks."""

from __future__ import annotations

import logging
from math import inf

from celeriac._core.engine.state import EngineState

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
        has_ended = state.awaits_store and not outcome_count
        state.awaits_store = bool(outcome_count)
        self._began_at = min(self._began_at, now) if outcome_count else inf

        if self.waited_s(now) >= _NOTE_AFTER_S and not self._is_noted and not state.is_grace_over:
            self._is_noted = True
            limit = "without a limit" if state.ends_at == inf else f"for up to {state.ends_at - now:.0f} s more"
            text = (
                "The outcomes of %d finished tasks are not stored yet, so the shutdown waits %s. Another signal ends "
                "the wait, and those tasks then run again."
            )
            log.warning(text, outcome_count, limit, extra={"action": "shutdown_awaits_store", "count": outcome_count})
        return has_ended

    def waited_s(self, now: float) -> float:
        """Return for how long outcomes have been waiting during the shutdown, without a break."""
        return max(0.0, now - self._began_at)
