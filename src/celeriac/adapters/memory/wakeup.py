"""In-process wakeups: one pipe per listener, which a node can poll together with its sockets."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress

_READ_BYTES = 4096


class MemoryWakeup:
    """A pipe that becomes readable on a notification for one of its queues."""

    def __init__(self, queues: Iterable[str]) -> None:
        self.queues = frozenset(queues)
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def fileno(self) -> int:
        """Return the descriptor to poll."""
        return self._reader

    def notify(self) -> None:
        """Make the pipe readable. Never blocks."""
        with suppress(BlockingIOError):
            os.write(self._writer, b"!")

    def drain(self) -> bool:
        """Consume pending notifications and return whether there were any."""
        try:
            return bool(os.read(self._reader, _READ_BYTES))
        except OSError:
            return False  # empty, or closed in a forked child

    def close(self) -> None:
        """Close both ends. Idempotent."""
        if self._reader >= 0:
            os.close(self._reader)
            os.close(self._writer)
            self._reader = self._writer = -1
