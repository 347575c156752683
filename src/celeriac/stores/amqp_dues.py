"""Due times of the delayed messages that this process published. The server does not report them."""

from __future__ import annotations

import threading
import time
from bisect import insort
from collections.abc import Sequence

_KEPT_MAX = 100
"""How many of the earliest due times are kept per queue."""


class DueTimes:
    """The earliest due times of each queue. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_queue: dict[str, list[float]] = {}

    def add(self, queue: str, due_at: float) -> None:
        """Record that a message in `queue` is due at the Unix time `due_at`."""
        with self._lock:
            due_times = self._by_queue.setdefault(queue, [])
            insort(due_times, due_at)
            del due_times[_KEPT_MAX:]

    def earliest(self, queues: Sequence[str]) -> float | None:
        """Return the next due time among `queues`, or None. Past times are discarded."""
        if not self._by_queue:
            return None
        now = time.time()
        found: float | None = None
        with self._lock:
            for queue in queues:
                due_times = self._by_queue.get(queue)
                while due_times and due_times[0] < now:
                    del due_times[0]
                if due_times and (found is None or due_times[0] < found):
                    found = due_times[0]
        return found
