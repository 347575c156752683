"""Signals that end a worker, as its node understands them."""

from __future__ import annotations

import logging

from celeriac.core.engine.events import StopRequested
from celeriac.pools.spawner import Signalled

log = logging.getLogger("celeriac.worker")


class Stops:
    """Those that came so far.

    :param grace_s: how long a warm end lets tasks run; None: as long as they take
    """

    def __init__(self, grace_s: float | None) -> None:
        self._grace_s = grace_s
        self._count = 0

    def heard(self, signalled: Signalled) -> StopRequested:
        """TERM and INT end warmly, QUIT and any second signal at once."""
        self._count += 1
        at_once = self._count > 1 or signalled.name == "SIGQUIT"
        code = 0 if signalled.name == "SIGTERM" else 1
        log.info("%s shutdown", "cold" if at_once else "warm", extra={"action": "shutdown", "signal": signalled.name})
        return StopRequested(0.0 if at_once else self._grace_s, code)
