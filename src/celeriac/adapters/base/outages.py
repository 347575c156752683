"""Noticing that a server did not answer, for brokers whose consumers decide when a lease has ended."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable


class OutageWatch:
    """The requests of one process to a server. Thread-safe.

    While a server does not answer, nobody can renew a lease. A process that has noticed this gives the other owners
    one more lease before it takes their messages.

    Args:
        lease_s: The duration of a lease, which its owner renews after a third of this time.
        timeout_s: How long an owner may wait for a request that will never be answered.
    """

    def __init__(self, lease_s: float, timeout_s: float) -> None:
        self._lease_s = lease_s
        self._timeout_s = timeout_s
        self._slow_s = lease_s / 2
        self._pending: dict[object, float] = {}
        self._grace_until = 0.0

    def leases_may_end(self) -> bool:
        """Return whether a lease that was not renewed means that its owner is gone."""
        now = time.monotonic()
        return now >= self._grace_until and now - min(self._pending.copy().values(), default=now) < self._slow_s

    @contextmanager
    def request(self, may_be_slow: bool = False) -> Iterator[None]:
        """Enclose one or more requests. They show an outage if they fail or, unless they `may_be_slow`, are slow."""
        token = object()
        began = time.monotonic()
        self._pending[token] = began

        try:
            yield
        except (StoreUnavailable, StoreMisconfigured):
            self._grace_until = time.monotonic() + self._lease_s + self._timeout_s
            raise
        else:
            now = time.monotonic()
            # Not during a grace period, or no lease would ever end on a server that is always slow.
            if not may_be_slow and now - began >= self._slow_s and began >= self._grace_until:
                self._grace_until = now + self._lease_s
        finally:
            del self._pending[token]
