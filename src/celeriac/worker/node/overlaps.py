"""Renewal and removal of the keys that keep the runs of a periodic task from overlapping.

Such a key is a lock in the state store. Its value names the job that has it, and it expires unless it is renewed.

A child takes the key and gives it back (`celeriac.worker.child.ticks`), but it may be blocked or killed in between.
So the node renews the key while the job is in the child, and removes it when the job has left, in whatever way.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

from msgspec import Struct

from celeriac._core.engine.state import EngineState
from celeriac._core.model.errors import BackendError, ImproperlyConfigured
from celeriac._core.model.ports import AtomicKvStore, StateBackend
from celeriac._core.wire.ipc import JobFrame
from celeriac.worker.child.ticks import OVERLAP_LEASE_S, overlap_lock

_POLL_S = 0.1
_RENEW_S = OVERLAP_LEASE_S / 5
_JOIN_S = 5.0


class _Renewal(Struct):
    """The job for which a key is renewed, and what is known about that key."""

    child: int
    seq: int
    due_at: float
    """The monotonic time of the next request."""
    has_key: bool = False
    """Whether the key belonged to this job at the last renewal. Only the child takes it in the first place."""
    may_have_lapsed: bool = False
    """Whether a renewal has failed while the job owned the key. Only then may the node take a missing key again."""


class OverlapRenewer:
    """A thread that renews and removes overlap keys. It starts with the first run that has one."""

    def __init__(self, state: EngineState, make_store: Callable[[str], StateBackend]) -> None:
        self._make_store = make_store
        self._state = state
        self._store: StateBackend | None = None
        self._renewals: dict[tuple[str, bytes], _Renewal] = {}
        """The jobs by the key and the value of their `OverlapLock`. Only the thread uses this."""
        self._changes: SimpleQueue[tuple[tuple[str, bytes], _Renewal] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="overlap-keys", daemon=True)

    def add(self, child: int, job: JobFrame) -> None:
        """Keep the key of a job that is sent to a child, if it has one."""
        if (lock := overlap_lock(job)) is not None:
            self._changes.put((lock, _Renewal(child, job.seq, time.monotonic() + _RENEW_S)))
            if self._thread.ident is None:
                self._thread.start()

    def close(self) -> None:
        """Remove all keys and end the thread. Call this when no child runs tasks any more."""
        if self._thread.ident is not None:
            self._changes.put(None)
            self._thread.join(_JOIN_S)

    def _run(self) -> None:
        is_closing = False
        while not is_closing:
            with suppress(Empty):
                change = self._changes.get(timeout=_POLL_S if self._renewals else None)
                is_closing = change is None
                if change is not None:
                    self._renewals.update([change])

            # Take in all new jobs before going through the keys.
            if not is_closing and not self._changes.empty():
                continue

            for lock, renewal in list(self._renewals.items()):
                child = self._state.children.get(renewal.child)
                has_left = is_closing or child is None or renewal.seq not in child.in_flight
                try:
                    if has_left:
                        del self._renewals[lock]  # if the store fails now, the lease ends by itself
                        self._kv().compare_and_set(*lock, None, None)  # deletes the key if this job still owns it
                    elif time.monotonic() >= renewal.due_at:
                        renewal.due_at = time.monotonic() + _RENEW_S
                        self._renew(*lock, renewal)
                except (BackendError, ImproperlyConfigured):  # the child and the scheduler report these
                    renewal.may_have_lapsed = renewal.has_key

        if self._store is not None:
            self._store.close()

    def _renew(self, key: str, value: bytes, renewal: _Renewal) -> None:
        kv = self._kv()
        has_key = kv.renew_lease(key, value, OVERLAP_LEASE_S)
        if not has_key and renewal.may_have_lapsed:
            has_key = kv.add_if_absent(key, value, OVERLAP_LEASE_S)
        renewal.has_key = has_key
        renewal.may_have_lapsed = False

    def _kv(self) -> AtomicKvStore:
        if self._store is None:
            store = self._make_store("periodic tasks")
            store.open()
            self._store = store
        return self._store.kv
