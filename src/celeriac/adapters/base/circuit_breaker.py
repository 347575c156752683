"""The circuit breaker that keeps a worker from waiting for each request to a state store that is down."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from celeriac._core.model.errors import BackendUnavailable, CeleriacError
from celeriac.adapters.base.errors import StoreUnavailable

log = logging.getLogger("celeriac.worker")

_PROBE_S = 0.5
_DOWN = (
    "the result store, which is also the state store, does not answer. Tasks go on under the pauses last read and the "
    "revocations that were broadcast; their results, failures and next steps wait for it. To stop all tasks instead, "
    "set state_backend. The error: %s"
)


class CircuitBreaker:
    """Knows whether a store is down. While it is, only a background thread waits for it. Thread-safe.

    Args:
        probe: Reads from the store. Raises BackendUnavailable.
    """

    def __init__(self, probe: Callable[[], object]) -> None:
        self.is_enabled = False
        self.is_down = False
        self._probe = probe
        self._lock = threading.Lock()

    def check(self) -> None:
        """Raise StoreUnavailable if the store is known to be down."""
        if self.is_down:
            raise StoreUnavailable("it does not answer")

    def confirm_outage(self) -> bool:
        """Return whether the store is down. One failed request, as on a broken connection, does not show that."""
        with self._lock:
            if self.is_enabled and not self.is_down and (error := self._error_of_probe()) is not None:
                self.is_down = True
                log.warning(_DOWN, error, extra={"action": "state_store_unavailable"})
                threading.Thread(target=self._await_recovery, name="celeriac-state-probe", daemon=True).start()
            return self.is_down

    def close(self) -> None:
        """Stop probing, and let requests through. Idempotent."""
        self.is_enabled = False
        self.is_down = False

    def _await_recovery(self) -> None:
        while True:
            time.sleep(_PROBE_S)
            if not self.is_enabled:
                return
            if self._error_of_probe() is None:
                self.is_down = False
                log.warning("the result store answers again", extra={"action": "state_store_recovered"})
                return

    def _error_of_probe(self) -> BackendUnavailable | None:
        try:
            self._probe()
        except BackendUnavailable as exc:
            return exc
        except CeleriacError:
            pass  # a refusal is an answer, which the next request reports
        return None
