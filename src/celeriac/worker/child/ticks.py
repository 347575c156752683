"""The worker's part in periodic tasks: it drops a run that was sent twice, and keeps runs from overlapping.

A run of a periodic task, or tick, is here all the work for one due time. It can consist of several jobs: the first
message, its retries and snoozes, and the continuations of a durable task.

The scheduler puts a mark (`celeriac._core.model.marks.ticks.TickMark`) into the headers of each run that it sends.
The mark has the id of the run, a random value for this sending, and the key of a lock if runs must not overlap.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import NamedTuple

from celeriac._core.engine.effects import FinalState
from celeriac._core.logs import tasks as log_tasks
from celeriac._core.model import states
from celeriac._core.model.errors import BackendError, BackendUnavailable, DecodeError, ImproperlyConfigured, Replaced
from celeriac._core.model.marks.durable import COPY_BYTES, TIMER_S_MAX
from celeriac._core.model.marks.snoozes import snoozes_of
from celeriac._core.model.marks.ticks import (
    TICK_HEADER,
    ContinuedRun,
    continued_key,
    mark_of,
    read_tick_headers,
    waiting_key,
)
from celeriac._core.model.message import Ack, Message, Requeue
from celeriac._core.model.ports import AtomicKvStore, Clock
from celeriac._core.model.runs.run import JobResult, Outcome, OutcomeSummary, Runnable
from celeriac._core.model.stores.best_effort import best_effort_writes
from celeriac._core.wire.ipc import JobFrame
from celeriac._core.wire.protocol2 import decode_head
from celeriac.worker.child.fixed_ids import OUTCOME_STATES, forget_earlier_success
from celeriac.worker.child.interceptors import DeliveredCall, RunInterceptor

TICK_BYTES = TICK_HEADER.encode("ascii")
"""Message headers without these bytes do not belong to a periodic task."""

OVERLAP_LEASE_S = 10.0
"""For how long an overlap key outlives its worker. The node renews it; see `celeriac.worker.node.overlaps`."""
_WAIT_S = 5.0
_RETRY_LATE_S = 60.0
"""For how long a retry still counts after it was due. From then on, it counts only if it is found in the broker."""
_RETRY_WAIT_MAX_S = 366 * 86400.0
"""A bound for the lifetime of a key, because a retry may have any ETA."""
_DUPLICATE = JobResult(states.IGNORED, Ack(), summary=OutcomeSummary(discard_reason="duplicate"))
_OVERLAPPED = FinalState(
    states.REVOKED, "TaskRevokedError", ("skipped: the previous run has not finished",), discard_reason="overlapped"
)


class OverlapLock(NamedTuple):
    """The entry in the state store that keeps other runs of a periodic task from starting."""

    key: str
    value: bytes
    """The id of the run, and which attempt at it this is.

    In ``b"<run id> <copy> 0 2 1"``, the numbers are the round (how often an operator has retried the task), the retries
    and snoozes together, and the delivery attempt.
    """


def overlap_lock(job: JobFrame) -> OverlapLock | None:
    """Return the lock that a job holds while it runs, if any."""
    headers = read_tick_headers(job.message.headers)
    mark = headers.mark
    if mark is None or not mark.belongs_to(job.message.id) or not mark.overlap_key:
        return None

    earlier_runs = (headers.retries or 0) + snoozes_of(job.message)
    return OverlapLock(mark.overlap_key, f"{mark.id} {mark.copy} {headers.round} {earlier_runs} {job.attempt}".encode())


class TickInterceptor:
    """The checks around one run of a periodic task. Call `admit` before the run, and `release` after it in any case.

    A run may be sent more than once, and each sending is a copy. The checks use four keys in the state store:

    - The *started key* of a run names the copy that came first. Any other copy is dropped.
    - The *overlap lock* of the periodic task is held while a job of one of its runs is in a child.
    - The *waiting key* has the id of a run that is between two jobs, as before a retry. It expires by itself.
    - The *continued key* names a run that has gone on in a retry or a replacement. The next run looks up whether that
      has finished.
    """

    def __init__(self, tasks: Mapping[str, Runnable], job: JobFrame, clock: Clock) -> None:
        self._clock = clock
        self._message = job.message
        self._was_started = bool(job.history)
        self._task = tasks.get(job.message.task)
        self._headers = read_tick_headers(job.message.headers)
        self._lock = overlap_lock(job)
        self._locked_in: AtomicKvStore | None = None
        """The store in which this job has taken the overlap lock, or None if it has not taken it."""

    def admit(self, final_state: FinalState | None) -> JobResult | FinalState | None:
        """Return None to run the task, a final state to record instead, or the result of a job that is already over.

        Args:
            final_state: The final state of a run whose process has died, which only needs to be recorded.
        """
        mark = self._headers.mark
        message = self._message
        if self._task is None or mark is None or not mark.belongs_to(message.id):
            return final_state
        # Only a continuation has this property, which is unrelated to the copies of a run. The journal of the durable
        # task decides whether it runs, and `release` renews the run's waiting key.
        if COPY_BYTES in message.properties:
            return final_state

        # To wait, the message has to return to the broker, which it cannot if it is already acknowledged.
        can_wait = self._task._celeriac.policy.acks_late is not False
        try:
            kv = self._task._celeriac.open_state_store("periodic tasks")
            is_first = kv.add_if_absent(mark.started_key, mark.copy.encode(), mark.keep_s)
            is_started_copy = is_first or _acquire(kv, mark.started_key, mark.copy.encode(), mark.keep_s)
            if not is_started_copy:
                log_tasks.tick_left_out(message, "a scheduler or a gateway has sent this run twice")
                return _DUPLICATE
            may_run = self._take_lock(kv, mark.id.encode(), self._task)
        except (BackendError, ImproperlyConfigured) as error:
            if final_state is not None:
                return final_state
            return self._without_store(error, can_wait=can_wait)

        if may_run or final_state is not None:
            return final_state

        # Another run is in the way. A run that has begun or must run waits for it, and any other is skipped.
        has_begun = self._was_started or self._headers.retries or snoozes_of(message) or not is_first
        must_not_be_dropped = has_begun or mark.must_run
        if must_not_be_dropped and can_wait:
            # An ordered lane delivers one message at a time. The rest of the previous run may be behind this message,
            # and could then never finish while this one waits. So this one runs now.
            if message.ordered:
                return None
            return JobResult(states.REJECTED, Requeue(_WAIT_S))

        log_tasks.tick_left_out(message, "its previous run has not finished")
        return _OVERLAPPED

    def _take_lock(self, kv: AtomicKvStore, run_id: bytes, task: Runnable) -> bool:
        """Take the overlap lock, if the job has one. Return False if another run is running or waiting."""
        lock = self._lock
        if lock is None:
            return True
        if not _acquire(kv, lock.key, lock.value, OVERLAP_LEASE_S):
            return False
        self._locked_in = kv

        waiting_id, continued = kv.get_many([waiting_key(lock.key), continued_key(lock.key)])
        if waiting_id not in (None, run_id):
            return False
        if continued is not None:
            run = ContinuedRun.decode(continued)
            if run.id.encode() != run_id and task._celeriac.is_unfinished(run):
                return False
            kv.compare_and_set(continued_key(lock.key), continued, None, None)

        # The retry that the waiting key stood for has started, and the lock now keeps other runs out. The key is
        # removed because, unlike the lock, it would stay for long if this process were killed.
        if waiting_id is not None and not task._celeriac.policy.is_durable:
            kv.compare_and_set(waiting_key(lock.key), run_id, None, None)
        return True

    def _without_store(self, error: Exception, *, can_wait: bool) -> JobResult | None:
        """Return the result that postpones the job after an error of the state store, or None to run it unchecked."""
        if isinstance(error, ImproperlyConfigured) and not isinstance(error, BackendUnavailable):
            return None  # no state store; the scheduler has warned of that
        if not can_wait:
            return None  # better twice than never
        log_tasks.message_postponed(self._message.id, self._message.task, error)
        return JobResult(states.REJECTED, Requeue(_WAIT_S))

    def release(self, result: JobResult | None) -> None:
        """Let the next run start, unless this one goes on in a retry, a replacement or a durable continuation."""
        lock = self._lock
        mark = self._headers.mark
        if lock is None or mark is None or self._task is None:
            return

        if result is not None:
            wait_s = self._wait_s(self._task, result)
            has_ended = result.state in states.READY_STATES or result.state == states.IGNORED
            # After an error, runs may overlap, or the key expires.
            with suppress(BackendError, ImproperlyConfigured), best_effort_writes():
                if wait_s > 0:
                    # The run goes on in a retry or a durable continuation, and keeps others out until then.
                    kv = self._task._celeriac.open_state_store("periodic tasks")
                    _acquire(kv, waiting_key(lock.key), mark.id.encode(), wait_s)
                    if not self._task._celeriac.policy.is_durable:
                        kv.add_if_absent(continued_key(lock.key), ContinuedRun(mark.id).encode(), _RETRY_WAIT_MAX_S)
                elif has_ended and result is not _DUPLICATE:
                    kv = self._task._celeriac.open_state_store("periodic tasks")
                    if result.state == states.IGNORED:  # as after `replace`
                        replaced = ContinuedRun(mark.id, self._message.id)
                        kv.set(continued_key(lock.key), replaced.encode(), _RETRY_WAIT_MAX_S)
                    kv.compare_and_set(waiting_key(lock.key), mark.id.encode(), None, None)

        if self._locked_in is not None:  # last, so that a run which goes on always has one of its keys
            with suppress(BackendError), best_effort_writes():  # the node tries again
                self._locked_in.compare_and_set(lock.key, lock.value, None, None)

    def _wait_s(self, task: Runnable, result: JobResult) -> float:
        """Return for how many seconds the run must keep other runs out after this job, or 0 if it does not go on.

        That is the lifetime of the waiting key. A suspended durable task gets a continuation at least once in
        `TIMER_S_MAX`, which renews the key.
        """
        if task._celeriac.policy.is_durable:  # its continuations run without the lock
            is_skipped = result.state == states.SKIPPED and COPY_BYTES in self._message.properties
            is_early = is_skipped and isinstance(result.verdict, Requeue)
            goes_on = is_early or result.state in (states.SUSPENDED, states.RETRY)
            return 2 * TIMER_S_MAX if goes_on else 0.0

        # A retry is a follow-up with the task's own id. The state RETRY is not a reliable sign, because a task that
        # calls ``retry(throw=False)`` can succeed and have a retry too.
        now = self._clock.wall()
        own = (message for message in result.follow_ups if message.id == self._message.id)
        return max((_time_to_start_s(message, now) for message in own), default=0.0)


class FixedIdInterceptor(RunInterceptor):
    """Makes room for the outcome that the node is about to commit under a fixed id (`celeriac.worker.child.fixed_ids`)."""

    def __init__(self, delivery: DeliveredCall) -> None:
        self._builder = delivery.builder

    def admit(self, final_state: FinalState | None) -> FinalState | None:
        """Change nothing."""
        return final_state

    def record_outcome(self, outcome: Outcome, result: JobResult) -> None:
        """Make room for the run's outcome, or for that of its replacement, whose messages have no mark."""
        self._make_room(is_replaced=isinstance(outcome.raised, Replaced))

    def record_final_state(self, outcome: Outcome) -> None:
        """Make room for a failure that the node has decided, as after a crash."""
        self._make_room(is_replaced=False)

    def record_answer(self, result: JobResult) -> None:
        """Make room for the outcome that the run shares with an equal call."""
        self._make_room(is_replaced=False)

    def _make_room(self, *, is_replaced: bool) -> None:
        builder = self._builder
        record = builder.run.record
        if is_replaced or (record is not None and record.state in OUTCOME_STATES):
            forget_earlier_success(builder.run.task, mark_of(builder.fields))


def _time_to_start_s(message: Message, now: float) -> float:
    """Return within how many seconds a retry or a snooze should start, or 0 if it expires first, or is neither."""
    try:
        head = decode_head(message)
    except DecodeError:  # protocol 1, in a format that is not decoded here
        return 0.0
    due_at = max(message.eta_at or now, now)
    if not (head.retries or snoozes_of(message)) or (head.expires_at or inf) < due_at:
        return 0.0
    return min(due_at - now + _RETRY_LATE_S, _RETRY_WAIT_MAX_S)


def _acquire(kv: AtomicKvStore, key: str, value: bytes, ttl_s: float) -> bool:
    """Set a key unless another run or copy has it, and return whether it has this value now.

    Only the first words of the values are compared. A later attempt at a run can so take over the lock of an earlier
    one.
    """
    if kv.add_if_absent(key, value, ttl_s):
        return True
    (old_value,) = kv.get_many([key])
    if old_value is not None and old_value.partition(b" ")[0] != value.partition(b" ")[0]:
        return False
    if old_value is not None and kv.compare_and_set(key, old_value, value, ttl_s):
        return True
    # It may have been released in between.
    return kv.add_if_absent(key, value, ttl_s)
