"""Cluster-wide limits, kept in the state store.

A global rate limit is one key that holds the latest reserved start time. A concurrency limit is one key that holds the
number of permits of each node. Both are changed with compare-and-set. Each node also renews a key of its own, and its
permits count only while that key exists, so those of a killed node come back when its lease ends.
"""

from __future__ import annotations

import json
import queue
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import inf
from typing import Any

from celeriac.core.engine.effects import ReleasePermits, RequestPermits
from celeriac.core.engine.events import PermitsAnswered
from celeriac.core.limits import RESERVE_AHEAD_S, reserve_starts
from celeriac.logs.errors import log_server_error
from celeriac.model.ids import new_id
from celeriac.model.policy import TaskLimits
from celeriac.model.ports import AtomicKvStore, Clock, StateBackend
from celeriac.model.run import Runnable
from celeriac.runtime.throttle import LogOnce
from celeriac.worker.config import WorkerApp

_SWAPS_MAX = 16
"""Attempts at a compare-and-set. If all lose to other nodes, the request is refused and the engine asks again."""
_COUNTS_KEEP_S = 30 * 86400.0
"""The lifetime of unchanged permit counts, so that those of a killed node are removed eventually."""
_RENEWALS_PER_LEASE = 3
_RETRY_S = 0.5
_JOIN_S = 5.0


class PermitStore:
    """One node's access to the cluster-wide limits. Not thread-safe; methods raise the errors of `AtomicKvStore`."""

    def __init__(self, kv: AtomicKvStore, lease_s: float, clock: Clock) -> None:
        self._kv = kv
        self._lease_s = lease_s
        self._clock = clock
        self._node = new_id()
        self._held: dict[str, int] = {}
        """The number of permits that this node holds, by limit."""
        self._unwritten: set[str] = set()
        """The limits for which the store may have another count than `_held`."""
        self._renew_at = -inf
        self._grace_until = -inf
        self._asked_at = -inf
        self._was_slow = False

    def note_outage(self, at: float) -> None:
        """Record the monotonic time of a failed request. Nobody could renew then, so all nodes get one more lease."""
        self._grace_until = max(self._grace_until, at + self._lease_s)

    def request(self, request: RequestPermits) -> PermitsAnswered:
        """Grant as many of the requested permits as the limits allow."""
        name = request.name
        count = request.count
        if request.concurrency_max:
            self._asked_at = self._clock.monotonic()
            self._renew()
            count = self._write_count(name, count, request.concurrency_max)
            if not count:
                return PermitsAnswered(name)
        if not request.interval_s:
            return PermitsAnswered(name, (self._clock.wall(),) * count)
        answer = PermitsAnswered(name)
        try:
            answer = self._reserve(name, count, request.interval_s)
        finally:
            if request.concurrency_max:
                self.release(ReleasePermits(name, count - len(answer.starts)))
        return answer

    def release(self, release: ReleasePermits) -> None:
        """Give permits back. The store learns of it with the next `request` for that limit, or with `flush`."""
        if release.count:
            self._held[release.name] -= release.count
            self._unwritten.add(release.name)

    def flush(self) -> float | None:
        """Renew the lease if that is due and write the changed counts. Return the seconds until the next call, if any."""
        if self._held:
            self._renew()
        for name in tuple(self._unwritten):
            self._write_count(name)
        if self._unwritten:
            return 0.0
        return max(0.0, self._renew_at - self._clock.monotonic()) if self._held else None

    def close(self) -> None:
        """Give back all permits."""
        if self._renew_at > -inf:
            self._kv.delete_many([_lease_key(self._node)])

    def _renew(self) -> None:
        now = self._clock.monotonic()
        if now < self._renew_at:
            return
        key = _lease_key(self._node)
        if not self._kv.compare_and_set(key, b"1", b"1", self._lease_s):
            # The lease has ended or the store has lost its data, so other nodes may have removed this node's counts.
            self._unwritten.update(self._held)
            self._kv.add_if_absent(key, b"1", self._lease_s)
        self._renew_at = now + self._lease_s / _RENEWALS_PER_LEASE

    def _write_count(self, name: str, wanted: int = 0, limit: int = 0) -> int:
        """Store this node's count plus up to `wanted` new permits within `limit`. Return the number of new ones.

        The count is absolute, so a write with an unknown outcome can be repeated.
        """
        key = f"limit:running:{name}"
        held = self._held.get(name, 0)
        self._unwritten.add(name)
        for _ in range(_SWAPS_MAX):
            (old,) = self._kv.get_many([key])
            counts: dict[str, int] = {} if old is None else json.loads(old)
            counts.pop(self._node, None)
            if wanted and counts and sum(counts.values()) + held + wanted > limit:
                leases = self._kv.get_many([_lease_key(node) for node in counts])
                if self._leases_may_end():
                    counts = {node: counts[node] for node, lease in zip(counts, leases, strict=True) if lease}
            granted = max(0, min(wanted, limit - held - sum(counts.values())))
            if held + granted:
                counts[self._node] = held + granted
            new = json.dumps(counts, sort_keys=True).encode() if counts else None
            if new == old or self._kv.compare_and_set(key, old, new, None if new is None else _COUNTS_KEEP_S):
                self._unwritten.discard(name)
                self._held[name] = held + granted
                if not self._held[name]:
                    del self._held[name]
                return granted
        return 0

    def _leases_may_end(self) -> bool:
        """Return whether a missing lease means that its node is gone. A slow request counts as an outage."""
        now = self._clock.monotonic()
        is_slow = now - self._asked_at >= self._lease_s / 2
        if is_slow and not self._was_slow:  # only once, or no lease would ever end on a store that is always slow
            self.note_outage(now)
        self._was_slow = is_slow
        return now >= self._grace_until

    def _reserve(self, name: str, count: int, interval_s: float) -> PermitsAnswered:
        key = f"limit:rate:{name}"
        for _ in range(_SWAPS_MAX):
            (old,) = self._kv.get_many([key])
            last_at = None if old is None else float(old)
            starts, retry_at = reserve_starts(last_at, self._clock.wall(), interval_s, count)
            keep_s = interval_s + 2 * RESERVE_AHEAD_S
            if not starts or self._kv.compare_and_set(key, old, repr(starts[-1]).encode(), keep_s):
                return PermitsAnswered(name, tuple(starts), retry_at)
        return PermitsAnswered(name)


def _lease_key(node: str) -> str:
    return f"limit:node:{node}"


class PermitService:
    """The thread that talks to the state store, so that a slow store delays no task without a cluster-wide limit.

    Args:
        make_store: Returns a new, unopened state store. It is called on the first request.
        post: Passes an event to the node. It is called on the thread.
    """

    def __init__(
        self, make_store: Callable[[str], StateBackend], lease_s: float, clock: Clock, post: Callable[[Any], object]
    ) -> None:
        self._make_store = make_store
        self._lease_s = lease_s
        self._clock = clock
        self._post = post
        self._report = LogOnce(log_server_error)
        self._effects: queue.SimpleQueue[RequestPermits | ReleasePermits | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._store: StateBackend | None = None
        self._permits: PermitStore | None = None
        self.outage_at = -inf
        """The monotonic time at which the store or the broker, which is usually the same server, last failed."""

    def submit(self, effect: RequestPermits | ReleasePermits) -> None:
        """Queue an effect. Every request is answered with `PermitsAnswered`."""
        self._effects.put(effect)
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="permits", daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Give back all permits and stop the thread."""
        if self._thread is not None:
            self._effects.put(None)
            self._thread.join(_JOIN_S)

    def _run(self) -> None:
        wait_s: float | None = None
        while True:
            with suppress(queue.Empty):
                effect = self._effects.get(timeout=wait_s)
                if effect is None:
                    break
                self._carry_out(effect)
            # A release is usually followed by a request for the same limit, and then one write serves both.
            if self._permits is not None and (self._effects.empty() or wait_s is None or wait_s <= 0):
                try:
                    wait_s = self._permits.flush()
                except Exception as exc:  # noqa: BLE001 - without this thread, limited tasks would wait forever
                    self._note_failure(exc)
                    wait_s = _RETRY_S
            elif wait_s is not None:
                wait_s = 0.0
        if self._permits is not None:
            with suppress(Exception):  # the lease ends by itself
                self._permits.flush()
                self._permits.close()
        if self._store is not None:
            self._store.close()

    def _carry_out(self, effect: RequestPermits | ReleasePermits) -> None:
        if isinstance(effect, ReleasePermits):
            assert self._permits is not None, "a permit was released that was never granted"
            self._permits.release(effect)
            return
        try:
            if self._permits is None:
                self._store = self._store or self._make_store("a cluster-wide limit")
                self._store.open()
                self._permits = PermitStore(self._store.kv, self._lease_s, self._clock)
            self._permits.note_outage(self.outage_at)
            answer = self._permits.request(effect)
            self._report.clear("limits_unavailable")
        except Exception as exc:  # noqa: BLE001 - without this thread, limited tasks would wait forever
            self._note_failure(exc)
            answer = PermitsAnswered(effect.name, (), self._clock.wall() + _RETRY_S)
        self._post(answer)

    def _note_failure(self, exc: Exception) -> None:
        self.outage_at = self._clock.monotonic()
        self._report("limits_unavailable", f"tasks with cluster-wide limits wait, because the state store fails: {exc}")


def require_state_store(app: WorkerApp, tasks: Mapping[str, Runnable]) -> None:
    """Raise ImproperlyConfigured if a task has a cluster-wide limit and there is no state store. Does not connect."""
    for name, task in tasks.items():
        policy = task.policy
        limits = policy.limits or TaskLimits()
        used = {"rate_scope": limits.is_global, "max_concurrency": limits.concurrency_max, "unique_for": policy.unique}
        for option, value in {**used, "debounce": policy.debounce, "durable": policy.is_durable}.items():
            if value:
                app.make_state_store(f"option {option} of task {name}")
                return
