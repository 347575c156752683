"""Translation of a node's activity into Celery's task events, which monitors such as Flower receive.

The node's loop calls the methods of the observer, which only queue each event. The *emitter*
(`celeriac.worker.events.emitter`) publishes the events on a thread of its own.
"""

from __future__ import annotations

from typing import Any

from celeriac._core.engine.effects import FinalState, InterruptJob, SettleItem
from celeriac._core.engine.state import InFlightJob
from celeriac._core.execution.failures import exception_of
from celeriac._core.model.marks.attempts import Cause
from celeriac._core.model.message import Bury, Delivery, Head, Requeue
from celeriac._core.model.runs.run import OutcomeSummary
from celeriac._core.model.states import FAILURE, RETRY, REVOKED, SUCCESS
from celeriac._core.model.times.iso import utc_iso
from celeriac._core.runtime.recent import RecentDict
from celeriac._core.system.signals import signal_number
from celeriac._core.wire.ipc import DoneFrame
from celeriac._core.wire.saferepr import saferepr
from celeriac.worker.events.emitter import EventEmitter
from celeriac.worker.node.context import NodeContext
from celeriac.worker.observers.base import NodeObserver

_TEXT_CHARS_MAX = 4096
"""The maximum length of argument reprs in an event. Celeriac's own are shorter, but other clients' may not be."""
_SIGNALS_MAX = 1000
"""The maximum number of termination signals remembered for tasks that have not ended yet."""


class EventObserver(NodeObserver):
    """Runs a node's event emitter, and gives it the task events while they are enabled. Implements `EventControl`."""

    def __init__(self, context: NodeContext, emitter: EventEmitter) -> None:
        self.watches_tasks = context.config.events.task_events
        self._emitter = emitter
        self._note = emitter.note
        self._state = context.state
        self._clock = context.clock
        self._signals = RecentDict[str, int](_SIGNALS_MAX)
        """The signal sent to terminate a task, by task id."""

    def switch(self, is_on: bool) -> bool:
        """Enable or disable task events, from any thread. Return False if they already were."""
        was_on = self.watches_tasks
        self.watches_tasks = is_on
        return was_on != is_on

    def beat(self) -> None:
        """Send a heartbeat now."""
        self._emitter.beat()

    def on_node_start(self) -> None:
        """Announce the worker and begin its heartbeats."""
        self._emitter.start()

    def on_node_stop(self) -> None:
        """Send the remaining events and ``worker-offline``."""
        self._emitter.stop()

    def flush(self) -> None:
        """Have the emitter send the queued events."""
        self._emitter.flush()

    def _sends_events(self, task: str) -> bool:
        policy = self._state.tasks.get(task)
        return policy is None or policy.send_events

    def on_received(self, delivery: Delivery, head: Head | None) -> None:
        """Queue ``task-received`` for a registered task."""
        policy = None if head is None else self._state.tasks.get(head.task)
        if head is None or policy is None or not policy.send_events:
            return

        eta_at = delivery.message.eta_at
        eta = None if eta_at is None else _iso(eta_at)
        expires = None if head.expires_at is None else _iso(head.expires_at)
        fields = {
            "uuid": head.id,
            "name": head.shadow or head.task,
            "args": head.argsrepr[:_TEXT_CHARS_MAX],
            "kwargs": head.kwargsrepr[:_TEXT_CHARS_MAX],
            "root_id": head.root_id,
            "parent_id": head.parent_id,
            "retries": head.retries,
            "eta": eta,
            "expires": expires,
        }
        self._note("task-received", self._clock.wall(), fields)

    def on_started(self, job: InFlightJob, pid: int | None, at: float) -> None:
        """Queue ``task-started``."""
        if job.task.send_events:
            self._note("task-started", self._clock.wall() - (self._clock.monotonic() - at), {"uuid": job.head.id})

    def on_interrupting(self, job: InFlightJob, interrupt: InterruptJob) -> None:
        """Remember the signal that is terminating a running job, for its ``task-revoked`` event."""
        if interrupt.how != "terminate":
            return
        try:
            self._signals[job.head.id] = signal_number(interrupt.signal)
        except ValueError:  # an unknown signal from another client falls back to SIGTERM
            self._signals[job.head.id] = 15

    def on_finished(self, job: InFlightJob, done: DoneFrame) -> None:
        """Queue the event for the outcome of a run."""
        if not job.task.send_events:
            return

        now = self._clock.wall()
        task_id = job.head.id
        summary = done.summary or OutcomeSummary()
        verdict = done.verdict

        if done.state == SUCCESS:
            self._signals.pop(task_id, None)
            self._note("task-succeeded", now, {"uuid": task_id, "result": summary.text, "runtime": done.runtime_s})
        elif done.state == RETRY:
            fields = {"uuid": task_id, "exception": summary.text, "traceback": summary.traceback}
            self._note("task-retried", now, fields)
        elif done.state == FAILURE:
            if summary.rejected:
                self._note("task-rejected", now, {"uuid": task_id, "requeue": False})
            why = summary.text
            if why is None and isinstance(verdict, Bury):
                why = verdict.reason
            self._note("task-failed", now, {"uuid": task_id, "exception": why, "traceback": summary.traceback})
        elif isinstance(verdict, Requeue):
            self._note("task-rejected", now, {"uuid": task_id, "requeue": True})

    def on_settled(self, item: SettleItem, delivery: Delivery | None) -> None:
        """Queue ``task-cancelled`` for a run that a shutdown has requeued."""
        head = item.head
        verdict = item.verdict
        is_cancelled = type(verdict) is Requeue and verdict.cause is Cause.SHUTDOWN and item.ended is None
        if is_cancelled and head is not None and self._sends_events(head.task):
            self._note("task-cancelled", self._clock.wall(), {"uuid": head.id})

    def on_ended(self, head: Head, delivery: Delivery | None, final: FinalState) -> None:
        """Queue ``task-revoked`` or ``task-failed`` for a state that the node has decided, as after a crash."""
        if not self._sends_events(head.task):
            return

        now = self._clock.wall()
        fields: dict[str, Any] = {"uuid": head.id}
        if final.state == REVOKED:
            # The argument of the error says why the task was revoked, such as "terminated" or "expired".
            terminated = "terminated" in final.args
            signum = self._signals.pop(head.id, None)
            if not terminated:
                signum = None
            fields.update(terminated=terminated, signum=signum, expired="expired" in final.args)
            self._note("task-revoked", now, fields)
            return

        error = exception_of(final)
        fields["exception"] = saferepr(error)
        if final.error != "NotRegistered":
            fields["traceback"] = final.note or f"{type(error).__name__}: {error}\n"
        self._note("task-failed", now, fields)


def _iso(at: float) -> str | None:
    try:
        return utc_iso(at)
    except (OverflowError, OSError, ValueError):  # outside the range of datetime
        return None
