"""The node's reaction to shutdown signals."""

from __future__ import annotations

import logging

from celeriac.core.engine.events import StopRequested
from celeriac.pools.spawner import Signalled

log = logging.getLogger("celeriac.worker")


class StopSignals:
    """The translator of shutdown signals into stop requests.

    Args:
        grace_s: Seconds that a warm shutdown waits for running tasks, or None for no limit.
        soft_grace_s: Seconds that the first request for a cold shutdown waits.
    """

    def __init__(self, grace_s: float | None, soft_grace_s: float) -> None:
        self._soft_grace_s = soft_grace_s
        self._grace_s = grace_s
        self._count = 0
        self.is_cold = False

    def begin(self) -> bool:
        """Count a shutdown that no signal caused. Return False if one is already under way."""
        if self._count:
            return False
        self._count = 1
        return True

    def on_signal(self, signalled: Signalled) -> StopRequested:
        """Return the stop request for a signal: warm for TERM and INT, cold for QUIT and for any second signal."""
        self._count += 1
        self.is_cold = self._count > 1 or signalled.name == "SIGQUIT"
        code = 0 if signalled.name == "SIGTERM" else 1
        log.info(
            "%s shutdown", "cold" if self.is_cold else "warm", extra={"action": "shutdown", "signal": signalled.name}
        )
        if not self.is_cold:
            return StopRequested(self._grace_s, code)
        grace_s = self._soft_grace_s
        self._soft_grace_s = 0.0
        return StopRequested(grace_s, code)
