"""Translation of a node's activity into Celery's task events, which are queued on the emitter.

The events use only data that the node has anyway. A task starts when its child is seen running it. If it finishes
before that, its start time is its end time minus its runtime.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from celeriac.core.engine.effects import FinalState, SettleItem
from celeriac.core.engine.state import EngineState, InFlightJob
from celeriac.execution.failures import exception_of
from celeriac.model.history import Cause
from celeriac.model.iso import utc_iso
from celeriac.model.message import Bury, Delivery, Head, Release
from celeriac.model.ports import Clock
from celeriac.model.process_signals import signal_number
from celeriac.model.run import OutcomeSummary
from celeriac.model.states import FAILURE, RETRY, REVOKED, SUCCESS
from celeriac.wire.ipc import DoneFrame
from celeriac.wire.saferepr import saferepr
from celeriac.worker.events.emitter import EventEmitter

_TEXT_CHARS_MAX = 4096
"""The maximum length of argument reprs in an event. Celeriac's own are shorter, but other clients' may not be."""
_STARTED_MAX = 65_536
"""Reached only if task events were switched off and on again. Some starts are then reported twice."""
_SIGNALS_MAX = 1000
"""The maximum number of termination signals remembered for tasks that have not ended yet."""


class TaskEventPublisher:
    """The publisher of one node's task events. Call it on the node's thread, and only if `emitter.task_events` is set."""

    def __init__(self, emitter: EventEmitter, state: EngineState, clock: Clock, totals: Mapping[str, int]) -> None:
        self.emitter = emitter
        self._state = state
        self._clock = clock
        self._started: set[int] = set()
        """The jobs for which ``task-started`` has been queued."""
        self._signals: dict[str, int] = {}
        """The signal sent to terminate a task, by task id."""
        emitter.active = self._active
        emitter.processed = lambda: sum(totals.values())
        self._note = emitter.note

    def _active(self) -> int:
        """Return the number of running jobs. May be called from any thread."""
        children = list(self._state.children.values())
        return sum(min(len(child.in_flight), child.slots) for child in children)

    def _sends_events(self, task: str) -> bool:
        policy = self._state.tasks.get(task)
        return policy is None or policy.send_events

    def on_received(self, head: Head, delivery: Delivery) -> None:
        """Report a message that has arrived at this node for the first time."""
        policy = self._state.tasks.get(head.task)
        if policy is None or not policy.send_events:
            return
        fields = {
            "uuid": head.id,
            "name": head.shadow or head.task,
            "args": head.argsrepr[:_TEXT_CHARS_MAX],
            "kwargs": head.kwargsrepr[:_TEXT_CHARS_MAX],
            "root_id": head.root_id,
            "parent_id": head.parent_id,
            "retries": head.retries,
            "eta": _iso(delivery.message.eta_at),
            "expires": _iso(head.expires_at),
        }
        self._note("task-received", self._clock.wall(), fields)

    def on_started(self, seen: Sequence[tuple[int, int, float]]) -> None:
        """Report jobs that were seen running, given as (child id, job number, monotonic time)."""
        if not seen:
            return
        wall, monotonic = self._clock.wall(), self._clock.monotonic()
        for child_id, seq, at in seen:
            child = self._state.children.get(child_id)
            job = child.in_flight.get(seq) if child is not None else None
            if job is not None:
                self._note_started(job, wall - (monotonic - at))

    def _note_started(self, job: InFlightJob, at: float) -> None:
        if job.seq not in self._started and job.task.send_events and not job.concluding:
            if len(self._started) >= _STARTED_MAX:
                self._started.clear()
            self._started.add(job.seq)
            self._note("task-started", at, {"uuid": job.head.id})

    def on_finished(self, job: InFlightJob, done: DoneFrame) -> None:
        """Report the outcome of a job that has finished in its child."""
        now, task_id = self._clock.wall(), job.head.id
        sends_events = job.task.send_events and not job.lost and not job.confirming
        if sends_events and job.concluding:
            if job.final is not None:
                self._note_final(job.head, job.final, now)
            return
        if sends_events:
            self._note_started(job, now - done.runtime_s)
        self._started.discard(job.seq)
        if not sends_events or (job.broken and job.final is not None and done.state in (FAILURE, RETRY)):
            return  # an interrupted job is reported later, with the cause of the interruption
        said, verdict = done.said or OutcomeSummary(), done.verdict
        if done.state == SUCCESS:
            self._signals.pop(task_id, None)
            self._note("task-succeeded", now, {"uuid": task_id, "result": said.text, "runtime": done.runtime_s})
        elif done.state == RETRY:
            fields = {"uuid": task_id, "exception": said.text, "traceback": said.traceback}
            self._note("task-retried", now, fields)
        elif done.state == FAILURE:
            if said.rejected:
                self._note("task-rejected", now, {"uuid": task_id, "requeue": False})
            why = said.text
            if why is None and isinstance(verdict, Bury):
                why = verdict.reason
            self._note("task-failed", now, {"uuid": task_id, "exception": why, "traceback": said.traceback})
        elif isinstance(verdict, Release):
            self._note("task-rejected", now, {"uuid": task_id, "requeue": True})

    def on_settled(self, items: Sequence[SettleItem]) -> None:
        """Report the final states that the engine has decided, and the runs that a shutdown has requeued."""
        for item in items:
            final, head = item.ended, item.head
            if head is None:
                continue
            is_cancelled = isinstance(item.verdict, Release) and item.verdict.cause is Cause.SHUTDOWN
            if final is not None and self._sends_events(head.task):
                self._note_final(head, final, self._clock.wall())
            elif is_cancelled and self._sends_events(head.task):
                self._note("task-cancelled", self._clock.wall(), {"uuid": head.id})

    def _note_final(self, head: Head, final: FinalState, now: float) -> None:
        fields: dict[str, Any] = {"uuid": head.id}
        if final.state == REVOKED:
            terminated = "terminated" in final.args
            signum = self._signals.pop(head.id, None)
            fields.update(terminated=terminated, signum=signum if terminated else None, expired="expired" in final.args)
            self._note("task-revoked", now, fields)
            return
        error = exception_of(final)
        fields["exception"] = saferepr(error)
        if final.error != "NotRegistered":
            fields["traceback"] = f"{type(error).__name__}: {error}\n"
        self._note("task-failed", now, fields)

    def on_terminating(self, child_id: int, seq: int, signal: str) -> None:
        """Remember the signal that is terminating a running job, for its ``task-revoked`` event."""
        child = self._state.children.get(child_id)
        job = child.in_flight.get(seq) if child is not None else None
        if job is None:
            return
        if len(self._signals) >= _SIGNALS_MAX:
            self._signals.clear()
        try:
            self._signals[job.head.id] = signal_number(signal)
        except ValueError:  # an unknown signal from another client falls back to SIGTERM
            self._signals[job.head.id] = 15

    def on_returned(self, seqs: Collection[int]) -> None:
        """Forget jobs that a child has returned without starting them."""
        self._started.difference_update(seqs)

    def on_child_died(self, child_id: int) -> None:
        """Forget the jobs of a child that has died."""
        child = self._state.children.get(child_id)
        if child is not None:
            self._started.difference_update(child.in_flight)


def _iso(at: float | None) -> str | None:
    if at is None:
        return None
    try:
        return utc_iso(at)
    except (OverflowError, OSError, ValueError):  # outside the range of datetime
        return None
