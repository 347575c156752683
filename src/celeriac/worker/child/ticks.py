"""The worker's part in periodic tasks: it drops a run that was sent twice, and keeps runs from overlapping."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from celeriac._core.engine.effects import FinalState
from celeriac._core.logs import tasks as log_tasks
from celeriac._core.model import states
from celeriac._core.model.durable import COPY_BYTES, TIMER_S_MAX
from celeriac._core.model.errors import BackendError, BackendUnavailable, ImproperlyConfigured
from celeriac._core.model.message import Ack, Release
from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.model.run import JobResult, OutcomeSummary, Runnable
from celeriac._core.model.ticks import TICK_HEADER, read_tick_headers
from celeriac._core.wire.ipc import JobFrame

TICK_BYTES = TICK_HEADER.encode("ascii")
"""Message headers without these bytes do not belong to a periodic task."""

OVERLAP_LEASE_S = 10.0
"""For how long an overlap key outlives its worker. The node renews it; see `celeriac.worker.node.overlaps`."""
_WAIT_S = 5.0
_SUSPENDED = ":suspended"
"""The suffix of the key that a durable task holds from its first suspension to its end."""
_OVERLAPPED = FinalState(
    states.REVOKED, "TaskRevokedError", ("skipped: the previous run has not finished",), discard_reason="overlapped"
)


class OverlapLock(NamedTuple):
    """The entry in the state store that keeps other runs of a periodic task from starting."""

    key: str
    value: bytes
    """The id of the run, and which attempt at it this is."""


def overlap_lock(job: JobFrame) -> OverlapLock | None:
    """Return the lock that a job holds while it runs, if any."""
    headers = read_tick_headers(job.message.headers)
    mark = headers.mark
    if mark is None or not mark.belongs_to(job.message.id) or not mark.overlap_key:
        return None
    return OverlapLock(mark.overlap_key, f"{mark.id} {mark.copy} {headers.retries} {job.attempt}".encode())


class TickGuard:
    """The checks around one run of a periodic task. Call `admit` before the run, and `release` after it in any case."""

    def __init__(self, tasks: Mapping[str, Runnable], job: JobFrame) -> None:
        self._message = job.message
        self._was_started = bool(job.history)
        self._task = tasks.get(job.message.task)
        self._headers = read_tick_headers(job.message.headers)
        self._lock = overlap_lock(job)
        self._held_in: AtomicKvStore | None = None

    def admit(self, final_state: FinalState | None) -> JobResult | FinalState | None:
        """Return None to run the task, a final state to record instead, or the result of a job that is already over.

        Args:
            final_state: The final state of a run whose process has died, which only needs to be recorded.
        """
        mark = self._headers.mark
        message = self._message
        if self._task is None or mark is None or not mark.belongs_to(message.id):
            return final_state
        if COPY_BYTES in message.properties:  # a continuation; the journal decides, and `release` renews its mark
            return final_state
        can_wait = self._task._celeriac.policy.acks_late is not False
        try:
            kv = self._task._celeriac.open_state_store("periodic tasks")
            is_first = kv.add_if_absent(mark.started_key, mark.copy.encode(), mark.keep_s)
            if not (is_first or _claim(kv, mark.started_key, mark.copy.encode(), mark.keep_s)):
                log_tasks.tick_left_out(message, "a scheduler or a gateway has sent this run twice")
                return JobResult(states.IGNORED, Ack(), summary=OutcomeSummary(discard_reason="duplicate"))
            may_run = self._take_lock(kv, is_durable=self._task._celeriac.policy.is_durable)
        except (BackendError, ImproperlyConfigured) as error:
            if final_state is not None:
                return final_state
            return self._without_store(error, can_wait=can_wait)
        if may_run or final_state is not None:
            return final_state
        has_begun = self._was_started or self._headers.retries or not is_first
        if has_begun and can_wait:  # a run that has begun is not dropped
            return JobResult(states.REJECTED, Release(_WAIT_S))
        log_tasks.tick_left_out(message, "its previous run has not finished")
        return _OVERLAPPED

    def _take_lock(self, kv: AtomicKvStore, *, is_durable: bool) -> bool:
        """Take the overlap lock, if the job has one. Return False if another run is in progress or suspended."""
        lock = self._lock
        if lock is None:
            return True
        if not _claim(kv, lock.key, lock.value, OVERLAP_LEASE_S):
            return False
        self._held_in = kv
        if not is_durable:
            return True
        (suspended_id,) = kv.get_many([lock.key + _SUSPENDED])
        return suspended_id in (None, self._message.id.encode())

    def _without_store(self, error: Exception, *, can_wait: bool) -> JobResult | None:
        """Return the result that postpones the job after an error of the state store, or None to run it unchecked."""
        if isinstance(error, ImproperlyConfigured) and not isinstance(error, BackendUnavailable):
            return None  # no state store; the scheduler has warned of that
        if not can_wait:
            return None  # better twice than never
        log_tasks.message_postponed(self._message.id, self._message.task, error)
        return JobResult(states.REJECTED, Release(_WAIT_S))

    def release(self, result: JobResult | None) -> None:
        """Let the next run start, unless this one is a durable task that has not ended."""
        if (
            self._lock is not None
            and self._task is not None
            and self._task._celeriac.policy.is_durable
            and result is not None
        ):
            key = self._lock.key + _SUSPENDED
            own_id = self._message.id.encode()
            is_waiting = result.state == states.SKIPPED and COPY_BYTES in self._message.properties
            with suppress(BackendError, ImproperlyConfigured):  # runs may then overlap, or the mark expires
                kv = self._task._celeriac.open_state_store("periodic tasks")
                if result.state in (states.SUSPENDED, states.RETRY) or (
                    is_waiting and isinstance(result.verdict, Release)
                ):
                    _claim(kv, key, own_id, 2 * TIMER_S_MAX)
                elif result.state in states.READY_STATES or result.state == states.IGNORED:
                    kv.compare_and_set(key, own_id, None, None)
        if self._held_in is not None and self._lock is not None:
            with suppress(BackendError):  # the node tries again
                self._held_in.compare_and_set(self._lock.key, self._lock.value, None, None)


def _claim(kv: AtomicKvStore, key: str, value: bytes, ttl_s: float) -> bool:
    """Set a key unless its value begins with another word, and return whether it has this value now."""
    if kv.add_if_absent(key, value, ttl_s):
        return True
    (old_value,) = kv.get_many([key])
    if old_value is not None and old_value.partition(b" ")[0] != value.partition(b" ")[0]:
        return False
    if old_value is not None and kv.compare_and_set(key, old_value, value, ttl_s):
        return True
    # It may have been released in between.
    return kv.add_if_absent(key, value, ttl_s)
