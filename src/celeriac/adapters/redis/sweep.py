"""The sweeps of the janitor, and how one process at a time gets that role.

The messages of a dead worker have to be requeued, and expired data has to be removed. Redis does neither by itself, so
every worker calls `RedisJanitor.sweep` regularly. Each sweep begins with ``janitor.lua``, which promotes the delayed
messages that are due. Normally one worker wakes up to do that (``timers.lua``), but that worker may be gone.

If every worker did the remaining work too, its cost would grow with their number. The script therefore gives the role
of janitor to one of them for a limited time, its term, which each of its sweeps renews. Only the janitor is told what
work there is. It requeues the claims and the inboxes of dead owners, restores Celery's overdue claims (`overdue.py`),
repairs lanes, and removes expired cancellations, reply lists and dead letters.

| Case | What happens | Why |
|---|---|---|
| Usually | A sweep every `_PAUSE_S`, and `_SWEEPS_PER_LEASE` at least. | A lost timer or wakeup delays little. |
| A lease or a delay ends sooner | The next sweep is at that moment. | Its messages do not wait for a pause. |
| A sweep fails or finds work | The next one is after `_BUSY_PAUSE_S`. | Recovery does not stall. |
| Another server can take over | A pause is `_BUSY_PAUSE_S`, or `_FAILOVER_REST_S` in a rest. | A failover shows soon. |
| The only worker is idle | It *rests*: it skips its sweeps for less than a lease. | Idling costs few requests. |
| The program runs no node | Its `take` sweeps every `_SWEEP_IN_TAKE_EACH_S`. | Nothing else would. |
| Another process is the janitor | All others together try `_TAKEOVERS_PER_S` times a second. | A fleet costs little. |
| The janitor is silent | Its term ends `_TERM_EXTRA_S` after its pause. | Another process takes over. |
| Nobody has swept for half a lease | No lease ends for one lease. | In an outage, no worker could renew. |
| The same, at a process's start | Leases end as usual. | Perhaps no worker was running. |
| There is much work | It is cut at the limits below, and the next sweep goes on. | A script blocks the server. |
| One part of the work fails | The other parts are still done. | Foreign data can make it fail every time. |
| An owner has died | Its inboxes are emptied for `_INBOX_FOR_S`. | Its connections may still get messages. |
| A message has crashed twice | It is delayed by `_PAUSE_AFTER_CRASH_S`. | Its last run does not follow at once. |
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.redis.cancellations import CancellationExpirer
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.dead_letters import RedisDeadLetters
from celeriac.adapters.redis.diagnostics import log_bad_keys, log_sweep_failure
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.adapters.redis.overdue import Restorer

_PAUSE_S = 2.0
_BUSY_PAUSE_S = 0.5
_SWEEPS_PER_LEASE = 3
_SWEEP_IN_TAKE_EACH_S = 0.5
_DEAD_LETTERS_EACH_S = 60.0
"""The interval between checks for expired dead letters, whose lifetime is measured in days."""

_REST_S = 4.2
"""The longest pause between two sweeps during a rest."""
_FAILOVER_REST_S = 0.7
"""The same where another server can take over."""
_REST_MARGIN_S = 1.8
"""A rest ends this long before the lease of a worker that has started meanwhile can end."""
_MAY_REST = 2
"""The role that ``janitor.lua`` returns to a janitor that may rest. It is 1 for any other janitor, and else 0."""

_TERM_EXTRA_S = 1.0
_TAKEOVERS_PER_S = 5.0
_TAKEOVER_PAUSE_MIN_S = 0.4
_TAKEOVER_PAUSE_MAX_S = 30.0
_OUTAGE_MIN_S = 1.0
"""A shorter time without a sweep never counts as an outage, however short the lease is."""

_PROMOTE_MAX = 1024
"""The most due messages that a sweep promotes. Consumers also promote the messages that they need."""
_RETURN_MAX = 512
"""The most claims of one dead owner that are requeued in one batch, which is one script call."""
_BATCHES_MAX = 8
"""The most batches that a sweep requeues or restores."""
_SWEEP_S_MAX = 1.0
"""The time limit of a sweep, for distant servers. The sweeping thread also has a lease to renew."""
_REPLIES_MAX = 200
"""The most reply lists that a sweep removes."""
_LANES_MAX = 100
"""The most lanes of one queue that a sweep checks."""

_INBOX_FOR_S = 120.0
"""The blocked connection of a dead machine can still receive a message until the server notices that it is gone."""
_PAUSE_AFTER_CRASH_S = 1.0
"""After more than two crashes, the message is delivered at once, to become a dead letter."""


class _Work(NamedTuple):
    """The pending maintenance that ``janitor.lua`` reports."""

    lane_queues: list[bytes]
    overdue_claims: int
    expired_cancellations: int
    expired_replies: int
    expired_owners: list[bytes]
    dead_owners: list[bytes]
    """Owners whose claims have been requeued, and whose inboxes are still checked."""
    bad_keys: list[bytes]

    @property
    def is_urgent(self) -> bool:
        """Whether there is more than the routine check of the lanes."""
        return any(self._replace(lane_queues=[]))


class RedisJanitor:
    """Runs maintenance on behalf of one broker. Thread-safe; a call during a running sweep returns at once.

    Args:
        owner: The id under which this process acts as the janitor.
        lease_s: The lease duration, which also caps the janitor's term.
        dead_expires_s: Seconds for which dead letters are kept.
        visibility_s: Celery's ``visibility_timeout``.
    """

    def __init__(
        self,
        shared: SharedRedisConnection,
        keys: RedisKeys,
        owner: str,
        *,
        lease_s: float,
        dead_expires_s: float,
        visibility_s: float,
    ) -> None:
        self._shared = shared
        self._keys = keys
        self._owner = owner

        pause_max_s = _BUSY_PAUSE_S if shared.address.can_fail_over else _PAUSE_S
        self._pause_s = max(_BUSY_PAUSE_S, min(pause_max_s, lease_s / _SWEEPS_PER_LEASE))
        self._term_s = min(self._pause_s + _TERM_EXTRA_S, lease_s)
        self._needed_at = 0.0
        """When the next sweep is needed, if that is before the end of the usual pause."""

        self._lease_s = lease_s
        self._outage_s = max(lease_s / 2, _OUTAGE_MIN_S)
        self._new_until = time.monotonic() + self._outage_s
        """Until this monotonic time, the process is too new to conclude from a lack of recent sweeps that the server
        was down. Perhaps no worker was running.
        """

        self._dead_expires_s = dead_expires_s
        self._visibility_s = visibility_s
        self._dead_letters = RedisDeadLetters(shared, keys)
        self._cancellations = CancellationExpirer(shared, keys)
        self._restorer = Restorer(shared, keys, visibility_s)

        self._busy = threading.Lock()
        self._takeover_at = 0.0
        self._swept_at = 0.0
        self._dead_letters_at = 0.0
        self._batches = _BATCHES_MAX
        """The number of batches that the current sweep may still requeue."""
        self._ends_at = 0.0

        rest_max_s = _FAILOVER_REST_S if shared.address.can_fail_over else _REST_S
        self._rest_s = min(rest_max_s, lease_s - _REST_MARGIN_S)
        self._rest_until = 0.0
        """The monotonic end of the rest, which applies only while the worker is idle."""

        self.is_janitor = False
        """Whether this process was the janitor at the last sweep."""
        self.saw_parked = True
        """Whether parked tasks existed at the last sweep. True before the first one."""
        _janitors.add(self)

    def reset_after_fork(self) -> None:
        """Leave the role to the parent, and replace the lock, which one of its threads may hold."""
        self._busy = threading.Lock()
        self.is_janitor = False

    def sweep(self, *, is_idle: bool = False) -> int:
        """Run maintenance unless another process is the janitor. Return the number of messages requeued.

        `is_idle` means that the caller has a lease, holds nothing and waits for messages. If it is also the only
        consumer, there is no other lease to watch. It then begins a rest, which is shorter than a lease, and during
        which calls with `is_idle` do nothing. No rest begins if a delayed message is due in that time.
        """
        is_resting = is_idle and time.monotonic() < self._rest_until
        if is_resting or time.monotonic() < self._takeover_at or not self._busy.acquire(blocking=False):
            return 0
        try:
            self._swept_at = time.monotonic()
            self._rest_until = 0.0
            work = self._fetch_work(self._rest_s if is_idle else 0.0)
            return 0 if work is None else self._run_work(work)
        finally:
            self._busy.release()

    def next_sweep_s(self) -> float:
        """Return in how many seconds `sweep` should be called again."""
        needed_in_s = max(self._needed_at, self._takeover_at) - time.monotonic()
        return min(needed_in_s, self._pause_s) if needed_in_s > 0 else _BUSY_PAUSE_S

    def sweep_if_due(self) -> int:
        """Sweep unless the last sweep was recent. For consumers in programs that run no node."""
        return self.sweep() if time.monotonic() - self._swept_at > _SWEEP_IN_TAKE_EACH_S else 0

    def leave(self) -> None:
        """Give up the janitor role. Raises `StoreUnavailable`."""
        if self.is_janitor:
            self.is_janitor = False
            self._shared.eval(script("delete_if_equal"), [self._keys.janitor], [self._owner])

    # ---------------------------------------------------------------- internals

    def _fetch_work(self, rest_s: float) -> _Work | None:
        """Run the janitor script. Return the pending work, or None if another process is the janitor."""
        keys = self._keys
        # If nobody has swept for `_outage_s`, the server was probably down, and no worker could renew its lease. The
        # script then lets no lease end for `grace_s`. With 0, it does not look for an outage.
        grace_s = self._lease_s if time.monotonic() > self._new_until else 0
        arguments: list[str | float] = [
            self._owner,
            int(self._term_s * 1000),
            keys.sep,
            self._visibility_s,
            _PROMOTE_MAX,
            int(self._outage_s * 1000),
            int(grace_s * 1000),
            rest_s,
            *keys.levels,
        ]
        names = [keys.own_prefix, keys.prefix, keys.unacked_index]

        self._needed_at = 0.0
        role, owners, has_parked, needed_in_ms, *pending = self._shared.eval(script("janitor"), names, arguments)
        self._needed_at = time.monotonic() + needed_in_ms / 1000
        self._new_until = 0.0

        self.is_janitor = bool(role)
        self.saw_parked = bool(has_parked)

        if not self.is_janitor:
            self._cancellations.forget()
            pause_s = min(max(_TAKEOVER_PAUSE_MIN_S, owners / _TAKEOVERS_PER_S), _TAKEOVER_PAUSE_MAX_S)
            self._takeover_at = time.monotonic() + pause_s
            return None

        work = _Work(*pending)
        if work.is_urgent:
            self._needed_at = 0.0
        elif role == _MAY_REST and not work.lane_queues:
            # The caller sweeps only after its next pause, so the rest has to end that much earlier.
            self._rest_until = self._swept_at + rest_s - self._pause_s + _BUSY_PAUSE_S
        log_bad_keys(work.bad_keys)
        return work

    def _run_work(self, work: _Work) -> int:
        """Do the pending work and return the number of messages requeued."""
        self._run_part("check the lanes", partial(self._repair_lanes, work))
        self._batches = _BATCHES_MAX
        self._ends_at = time.monotonic() + _SWEEP_S_MAX
        requeued = 0
        for owner in _names(work.expired_owners):
            requeued += self._run_part("requeue the messages of a dead worker", partial(self._requeue_owner, owner))
        requeued += self._run_part("empty the inboxes of dead workers", partial(self._drain_inboxes, work))
        requeued += self._run_part("restore messages past the visibility timeout", partial(self._restore, work))
        self._run_part("remove expired cancellations", partial(self._expire_cancellations, work))
        self._run_part("remove abandoned reply lists", partial(self._expire_replies, work))
        self._run_part("remove old dead letters", self._expire_dead_letters)
        return requeued

    def _run_part(self, what: str, do: Callable[[], int]) -> int:
        try:
            return do()
        except (StoreRejected, ValueError, TypeError, LookupError) as exc:
            log_sweep_failure(what, exc)
            return 0

    def _has_time(self) -> bool:
        return self._batches > 0 and time.monotonic() < self._ends_at

    def _requeue_owner(self, owner: str) -> int:
        """Requeue the messages of a dead owner and return their number."""
        requeued = 0
        more = 1
        while more and self._has_time():
            ((count, more),) = requeue_batches(self._shared, self._keys, [owner])
            requeued += count
            self._batches -= bool(count or more)
        return requeued

    def _drain_inboxes(self, work: _Work) -> int:
        return sum(count for count, _ in requeue_batches(self._shared, self._keys, _names(work.dead_owners)))

    def _restore(self, work: _Work) -> int:
        requeued = 0
        while work.overdue_claims and self._has_time():
            restored = self._restorer.restore(self._ends_at)
            if not restored:
                break
            requeued += restored
            self._batches -= 1
        return requeued

    def _repair_lanes(self, work: _Work) -> int:
        keys = self._keys
        calls = [
            script("repair_lanes").command([keys.own_prefix, keys.unacked, *keys.turns(queue)], [queue, _LANES_MAX])
            for queue in _names(work.lane_queues)
        ]
        self._shared.call_many(calls)
        return 0

    def _expire_cancellations(self, work: _Work) -> int:
        self._cancellations.remove_expired(any_expired=bool(work.expired_cancellations), ends_at=self._ends_at)
        return 0

    def _expire_replies(self, work: _Work) -> int:
        if work.expired_replies:
            endings = [f"{self._keys.sep}{level}" for level in self._keys.levels if level]
            self._shared.eval(
                script("expire_reply_queues"), [self._keys.replies, self._keys.own_prefix], [_REPLIES_MAX, *endings]
            )
        return 0

    def _expire_dead_letters(self) -> int:
        now = time.monotonic()
        if now - self._dead_letters_at > _DEAD_LETTERS_EACH_S:
            self._dead_letters_at = now
            if self._dead_letters.remove_expired(self._dead_expires_s):
                self._dead_letters_at = 0.0
        return 0


def requeue_batches(
    shared: SharedRedisConnection, keys: RedisKeys, owners: Sequence[str], *, avoids_lists: bool = False
) -> list[tuple[int, int]]:
    """Requeue one batch per expired owner. Return, for each, the number requeued and whether more remain.

    With `avoids_lists`, the messages go to the sorted sets of delayed messages, which Celery's workers do not read.
    """
    requeue = script("requeue_claims")
    names = [keys.own_prefix, keys.prefix, keys.unacked, keys.unacked_index]
    common: list[str | float] = [keys.sep, _RETURN_MAX, _INBOX_FOR_S, _PAUSE_AFTER_CRASH_S, int(avoids_lists)]
    replies = shared.call_many([requeue.command(names, [owner, *common, *keys.levels]) for owner in owners])
    return [(int(count), int(more)) for count, more in replies]


_janitors = after_fork_each(RedisJanitor.reset_after_fork)


def _names(response: Sequence[bytes]) -> list[str]:
    return [name.decode("utf-8", "replace") for name in response]
