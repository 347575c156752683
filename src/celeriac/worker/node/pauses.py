"""How a node learns which tasks are paused.

It reads them at its start, and when a remote command says that they have changed. That command can be lost, so it also
reads them now and then while it receives messages or a task is paused. Otherwise it makes no request.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from math import inf

from celeriac._core.engine.events import PausesChanged
from celeriac._core.limits.table import LimitTable
from celeriac._core.logs.errors import log_server_error
from celeriac._core.model.ports import OptionalState, StateBackend
from celeriac._core.runtime.throttle import LogOnce

_CHECK_S = 5.0
_FRESH_S = 1.0


class PauseWatch:
    """The paused tasks in `store`, which need not be open. `post` passes an event to the node. Thread-safe.

    The node goes on during an outage of the broker's `optional_state` only once the pauses have been read.
    """

    def __init__(
        self, store: StateBackend, post: Callable[[PausesChanged], object], optional_state: OptionalState | None
    ) -> None:
        self._optional_state = optional_state
        self._store = store
        self._post = post
        self._lock = threading.Lock()
        self._report = LogOnce(log_server_error)
        self._paused = frozenset[str]()
        self._read_at = -inf
        self._has_failed = False

    def read(self) -> bool:
        """Tell the node of a change, and return whether the store has answered. If not, the known pauses stay."""
        with self._lock:
            self._read_at = time.monotonic()
            try:
                self._store.open()
                paused = LimitTable(self._store.kv).paused_tasks()
            except Exception as exc:  # noqa: BLE001 - tasks that need no state store must go on running
                self._report("pauses_not_read", f"cannot read which tasks are paused, trying again: {exc}")
                self._has_failed = True
                return False

            self._report.clear("pauses_not_read")
            self._has_failed = False
            if paused != self._paused:
                self._paused = paused
                self._post(PausesChanged(paused))

            if self._optional_state is not None:
                self._optional_state.tolerate_outages()
            return True

    def read_if_stale(self) -> bool:
        """Do as `read`, unless that was just done or has failed. A node without remote control does so after a claim."""
        if self._has_failed or time.monotonic() <= self._read_at + _FRESH_S:
            return False
        return self.read()

    def watch(self, delivered_at: Callable[[], float], stopping: threading.Event) -> None:
        """Read when due, until `stopping` is set. `delivered_at` returns the monotonic time of the last delivery."""
        while not stopping.wait(_CHECK_S):
            if self._paused or self._has_failed or delivered_at() > self._read_at:
                self.read()
