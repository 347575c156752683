"""Result polling for backends that cannot push, at an interval that grows while nothing changes."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

from celeriac.model.message import Record
from celeriac.model.ports import Backend

_PAUSE_S_MIN = 0.002
_PAUSE_S_MAX = 0.1
_PAUSE_SHARE = 0.05
"""The poll interval as a fraction of the time since the last activity, within the bounds above.

Polling therefore adds at most 5% to a wait.
"""
_IDLE_S = 5.0
"""The longest sleep while no ids are watched."""


class PolledWatch:
    """A `Watch` that polls a backend."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._changed = threading.Condition()
        self._last_payloads: dict[str, bytes | None] = {}
        self._woken = False
        self._active_at = time.monotonic()

    def add(self, ids: Sequence[str]) -> None:
        """Start watching these task ids."""
        with self._changed:
            for task_id in ids:
                self._last_payloads.setdefault(task_id, None)
            self._active_at = time.monotonic()
            self._changed.notify_all()

    def discard(self, ids: Sequence[str]) -> None:
        """Stop watching these task ids."""
        with self._changed:
            for task_id in ids:
                self._last_payloads.pop(task_id, None)

    def wait(self, wait_s: float) -> Sequence[Record]:
        """Return the records that have changed, or nothing after about `wait_s` seconds or a call to `wake`.

        Raises:
            BackendUnavailable: The backend cannot be reached.
        """
        deadline = time.monotonic() + wait_s
        while True:
            with self._changed:
                ids = list(self._last_payloads)
            began_at = time.monotonic()
            records = self._backend.read(ids) if ids else ()
            now = time.monotonic()
            with self._changed:
                found = [
                    record
                    for record in records
                    if record is not None and self._last_payloads.get(record.id, record.payload) != record.payload
                ]
                for record in found:
                    self._last_payloads[record.id] = record.payload
                if found:
                    self._active_at = now
                if found or self._woken or now >= deadline:
                    self._woken = False
                    return found
                pause_s = min(max((now - self._active_at) * _PAUSE_SHARE, _PAUSE_S_MIN), _PAUSE_S_MAX)
                # Pause at least as long as the read took, so that polling uses at most half of the time.
                pause_s = max(pause_s, now - began_at) if ids else _IDLE_S
                self._changed.wait(min(pause_s, deadline - now))

    def wake(self) -> None:
        """Make a pending `wait` return."""
        with self._changed:
            self._woken = True
            self._changed.notify_all()

    def close(self) -> None:
        """Stop watching all ids. Idempotent."""
        with self._changed:
            self._last_payloads.clear()
        self.wake()
