"""The queues that a server has denied to a broker."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

from celeriac.adapters.base.errors import QueueDenied

log = logging.getLogger("celeriac.broker")

Use = Literal["read", "written", "listed"]

_REMEMBERED_S = 5.0


class Denials:
    """Recent denials. A worker retries each held message every second, which must not cost a request for each."""

    def __init__(self) -> None:
        self._recent: dict[tuple[str, Use], tuple[str, float]] = {}
        """The text of each error, and the monotonic time until which it is repeated."""

    def check(self, queue: str, use: Use) -> None:
        """Raise QueueDenied if the server has just denied this."""
        text, until = self._recent.get((queue, use), ("", 0.0))
        if time.monotonic() < until:
            raise QueueDenied(text)

    def add(self, queue: str, use: Use, cause: Exception) -> QueueDenied:
        """Remember a denial, log it unless it is known, and return an error that names the queue."""
        text = f"the queue {queue} cannot be {use}: {cause}"
        if (queue, use) not in self._recent:
            log.warning("%s", text, extra={"action": "queue_denied", "queue": queue})
        self._recent[queue, use] = text, time.monotonic() + _REMEMBERED_S
        return QueueDenied(text)

    @contextmanager
    def skipping(self, queue: str) -> Iterator[None]:
        """Enclose the listing of a queue of dead letters. If it is denied, warn and go on without them."""
        try:
            yield
        except QueueDenied as exc:
            self.add(queue, "listed", exc)

    def clear(self, queue: str, use: Use) -> None:
        """Note that the server allows this."""
        self._recent.pop((queue, use), None)
