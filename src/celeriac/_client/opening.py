"""Opening of a store that the threads of a process share."""

from __future__ import annotations

import time
from collections.abc import Callable
from math import inf

from celeriac._core.model.errors import BackendUnavailable, BrokerUnavailable


class OpenAttempts:
    """The attempts to open one store, which the caller's lock serializes.

    Threads that waited for an attempt share its failure. Otherwise each would wait for a silent server in turn.
    """

    def __init__(self) -> None:
        self._failure: tuple[float, type[Exception], str] = (-inf, BrokerUnavailable, "")

    def run(self, open_store: Callable[[], object], called_at: float) -> None:
        """Call `open_store`, unless an attempt has failed since `called_at`, the monotonic time before the lock."""
        failed_at, kind, text = self._failure
        if failed_at > called_at:
            raise kind(text)
        try:
            open_store()
        except (BrokerUnavailable, BackendUnavailable) as exc:
            self._failure = (time.monotonic(), type(exc), str(exc))
            raise
