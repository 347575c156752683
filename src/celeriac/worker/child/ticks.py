"""The worker's part in periodic tasks: it drops a run that was sent twice, and keeps runs from overlapping."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import suppress

import msgspec
from msgspec import Struct, field

from celeriac.core.engine.effects import FinalState
from celeriac.model import states
from celeriac.model.errors import BackendError, BackendUnavailable, ImproperlyConfigured
from celeriac.model.message import Ack, Release
from celeriac.model.ports import KvAtomic
from celeriac.model.run import JobResult, Runnable
from celeriac.model.ticks import TICK_HEADER, TickMark
from celeriac.wire.ipc import JobFrame
from celeriac.worker.log import tasks as log_tasks

TICK_BYTES = TICK_HEADER.encode("ascii")
"""Message headers without these bytes do not belong to a periodic task."""

_OVERLAP_LEASE_S = 60.0
"""Long, because a task that holds the GIL delays the renewal. A run that is repeated after a crash takes its key back."""
_WAIT_S = 5.0
_OVERLAPPED = FinalState(states.REVOKED, "TaskRevokedError", ("skipped: the previous run has not finished",))


class _Headers(Struct):
    mark: TickMark | None = field(default=None, name=TICK_HEADER)
    retries: int | None = 0


_decode_headers = msgspec.json.Decoder(_Headers).decode


class TickGuard:
    """The checks around one run of a periodic task. Call `admit` before the run, and `release` after it in any case."""

    def __init__(self, tasks: Mapping[str, Runnable], job: JobFrame) -> None:
        self._message = message = job.message
        self._was_started = bool(job.history)
        self._task = tasks.get(message.task)
        try:
            self._headers = _decode_headers(message.headers)
        except msgspec.MsgspecError:  # the run reports headers that are unreadable
            self._headers = _Headers()
        self._held: tuple[KvAtomic, str] | None = None
        self._released = threading.Event()

    def admit(self, conclude: FinalState | None) -> JobResult | FinalState | None:
        """Return None to run the task, a final state to record instead, or the result of a job that is already over.

        Args:
            conclude: The final state of a run whose process has died, which only needs to be recorded.
        """
        mark, message = self._headers.mark, self._message
        if self._task is None or mark is None or mark.id != message.id:
            return conclude
        can_wait = self._task.policy.acks_late is not False
        try:
            kv = self._task.open_state_store("periodic tasks")
            if not _claim(kv, f"beat:started:{mark.id}", mark.copy.encode(), mark.keep_s):
                log_tasks.tick_left_out(message, "a scheduler has sent this run twice")
                return JobResult(states.IGNORED, Ack())
            if not mark.overlap_key:
                return conclude
            if _claim(kv, mark.overlap_key, mark.id.encode(), _OVERLAP_LEASE_S):
                self._held = (kv, mark.overlap_key)
                threading.Thread(target=self._renew, args=self._held, name="overlap-lease", daemon=True).start()
                return conclude
        except (BackendError, ImproperlyConfigured) as error:
            if isinstance(error, ImproperlyConfigured) and not isinstance(error, BackendUnavailable):
                return conclude  # no state store; the scheduler has warned of that
            if conclude is not None or not can_wait:  # better twice than never
                return conclude
            log_tasks.message_postponed(message.id, message.task, error)
            return JobResult(states.REJECTED, Release(_WAIT_S))
        if conclude is not None:
            return conclude
        if can_wait and (self._was_started or self._headers.retries):  # a run that has begun is not dropped
            return JobResult(states.REJECTED, Release(_WAIT_S))
        log_tasks.tick_left_out(message, "its previous run has not finished")
        return _OVERLAPPED

    def _renew(self, kv: KvAtomic, key: str) -> None:
        while not self._released.wait(_OVERLAP_LEASE_S / 4):
            with suppress(BackendError):  # there are three more attempts before the lease ends
                kv.compare_and_set(key, self._message.id.encode(), self._message.id.encode(), _OVERLAP_LEASE_S)

    def release(self) -> None:
        """Let the next run start."""
        self._released.set()
        if self._held is not None:
            kv, key = self._held
            with suppress(BackendError):  # the lease ends by itself
                kv.compare_and_set(key, self._message.id.encode(), None, None)


def _claim(kv: KvAtomic, key: str, value: bytes, ttl_s: float) -> bool:
    """Set a key unless it has another value, and return whether it has this value now."""
    return (
        kv.add_if_absent(key, value, ttl_s)
        or kv.compare_and_set(key, value, value, ttl_s)
        or kv.add_if_absent(key, value, ttl_s)  # it may have been released in between
    )
