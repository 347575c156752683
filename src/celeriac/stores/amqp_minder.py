"""A worker node's maintenance thread, for heartbeats, requeueing, relays and reconnecting.

This thread blocks on the server so that the node's thread does not have to. They share only the table's lock, which
neither holds while waiting. The node leaves work for it (`DeliveryTriage.pending_work`, surplus deliveries) and wakes
it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from celeriac.stores.faults import STORE_ERRORS

log = logging.getLogger("celeriac.amqp")

_INTERVAL_S = 1.0
_GATHER_S = 0.0005
_BACKOFF_FIRST_S = 0.25
"""The pause after the first failed round. It doubles up to one second."""


class MaintenanceThread(threading.Thread):
    """A thread that runs maintenance rounds until it is stopped.

    Args:
        run_round: Does the due work and returns the maximum number of seconds until its next call.
        name: The thread's name.
    """

    def __init__(self, run_round: Callable[[], float], name: str = "amqp-minder") -> None:
        super().__init__(name=name, daemon=True)
        self._run_round = run_round
        self._called = threading.Event()
        self._stopping = False
        self._last_error = ""

    def call(self) -> None:
        """Request a round now. Thread-safe."""
        if not self._called.is_set():
            self._called.set()

    def stop(self) -> None:
        """Stop the thread and wait up to five seconds for it."""
        self._stopping = True
        self._called.set()
        if threading.current_thread() is not self:
            self.join(5.0)

    def run(self) -> None:
        """Run rounds until stopped, backing off after errors."""
        backoff_s = _BACKOFF_FIRST_S
        while not self._stopping:
            self._called.clear()
            try:
                pause_s = self._run_round()
            except STORE_ERRORS as exc:
                self._log_error(exc)
                pause_s = backoff_s
                backoff_s = min(2 * backoff_s, _INTERVAL_S)
            except Exception as exc:  # noqa: BLE001 - without this thread the node would hold its work forever
                self._log_error(exc, exc_info=True)
                pause_s = _INTERVAL_S
            else:
                backoff_s = _BACKOFF_FIRST_S
                self._last_error = ""
            began = time.monotonic()
            self._called.wait(pause_s)
            if time.monotonic() - began < _GATHER_S:
                # Pause briefly so that a burst of wakeups is handled in one round.
                time.sleep(_GATHER_S)

    def _log_error(self, exc: Exception, exc_info: bool = False) -> None:
        text = str(exc)
        if text != self._last_error:
            self._last_error = text
            log.warning(
                "RabbitMQ maintenance failed in this worker, trying again: %s",
                text,
                exc_info=exc_info,
                extra={"action": "amqp_trouble"},
            )
