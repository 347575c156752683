"""What a node's turns mean to those who watch its tasks: events of Celery's kinds, noted for the emitter.

The node hands over what it sees anyway. A task begins when its child is seen in its body; one that ended before anybody
looked began its running time before its end.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timezone
from typing import Any

from celeriac.core.engine.effects import FinalState, SettleItem
from celeriac.core.engine.state import EngineState, InFlightJob
from celeriac.model.message import Bury, Delivery, Head, Release
from celeriac.model.ports import Clock
from celeriac.model.process_signals import signal_number
from celeriac.model.run import OutcomeSummary
from celeriac.model.states import FAILURE, RETRY, REVOKED, SUCCESS
from celeriac.wire.frames import DoneFrame
from celeriac.wire.saferepr import saferepr
from celeriac.worker.emitter import Emitter
from celeriac.worker.finals import exception_of

_TEXT_CHARS_MAX = 4096
"""Of what a message says of its arguments; ours say less, others may say anything."""
_BEGUN_MAX = 65_536
"""More are remembered only if the telling was switched off and on; then some beginnings are told twice."""
_SIGNALS_MAX = 1000
"""So many orders to end a task are remembered until it has ended."""


class Narrator:
    """Notes the events of one node, on its thread. Ask `emitter.task_events` first."""

    def __init__(self, emitter: Emitter, state: EngineState, clock: Clock, totals: Mapping[str, int]) -> None:
        self.emitter = emitter
        self._state = state
        self._clock = clock
        self._begun: set[int] = set()
        """Jobs whose beginning is told."""
        self._signals: dict[str, int] = {}
        """Task id -> the signal that is to end it."""
        emitter.active = self._active
        emitter.processed = lambda: sum(totals.values())
        self._note = emitter.note

    def _active(self) -> int:
        """How many jobs run. On any thread."""
        children = list(self._state.children.values())
        return sum(min(len(child.in_flight), child.slots) for child in children)

    def _tells_of(self, task: str) -> bool:
        policy = self._state.tasks.get(task)
        return policy is None or policy.send_events

    def came(self, head: Head, delivery: Delivery) -> None:
        """A message has come here for the first time."""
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

    def begun(self, seen: Sequence[tuple[int, int, float]]) -> None:
        """These (child, job, monotonic time) were seen in their bodies."""
        if not seen:
            return
        wall, monotonic = self._clock.wall(), self._clock.monotonic()
        for child_id, seq, at in seen:
            child = self._state.children.get(child_id)
            flight = child.in_flight.get(seq) if child is not None else None
            if flight is not None:
                self._begins(flight, wall - (monotonic - at))

    def _begins(self, flight: InFlightJob, at: float) -> None:
        if flight.seq not in self._begun and flight.task.send_events and not flight.concluding:
            if len(self._begun) >= _BEGUN_MAX:
                self._begun.clear()
            self._begun.add(flight.seq)
            self._note("task-started", at, {"uuid": flight.head.id})

    def ended(self, flight: InFlightJob, done: DoneFrame) -> None:
        """A job has ended in its child."""
        now, task_id = self._clock.wall(), flight.head.id
        tells = flight.task.send_events and not flight.lost and not flight.confirming
        if tells and flight.concluding:
            if flight.final is not None:
                self._final(flight.head, flight.final, now)
            return
        if tells:
            self._begins(flight, now - done.runtime_s)
        self._begun.discard(flight.seq)
        if not tells or (flight.broken and flight.final is not None and done.state in (FAILURE, RETRY)):
            return  # what was broken off is concluded elsewhere, by what it was broken off for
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

    def settled(self, items: Sequence[SettleItem]) -> None:
        """The engine ends these, some of them without a child's word."""
        for item in items:
            final, head = item.ended, item.head
            if final is not None and head is not None and self._tells_of(head.task):
                self._final(head, final, self._clock.wall())

    def _final(self, head: Head, final: FinalState, now: float) -> None:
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

    def told_to_end(self, child_id: int, seq: int, signal: str) -> None:
        """A running job is being terminated."""
        child = self._state.children.get(child_id)
        flight = child.in_flight.get(seq) if child is not None else None
        if flight is None:
            return
        if len(self._signals) >= _SIGNALS_MAX:
            self._signals.clear()
        try:
            self._signals[flight.head.id] = signal_number(signal)
        except ValueError:  # from a client of another system: it ends by TERM
            self._signals[flight.head.id] = 15

    def gave_back(self, seqs: Collection[int]) -> None:
        """These jobs have not begun after all."""
        self._begun.difference_update(seqs)

    def died(self, child_id: int, running: Collection[int]) -> None:
        """A child is gone; it was in these jobs."""
        child = self._state.children.get(child_id)
        if child is None:
            return
        now = self._clock.wall()
        for seq, flight in child.in_flight.items():
            self._begun.discard(seq)
            # The node ends and takes what runs with it: others run it again.
            is_handed_on = seq in running and flight.final is None and not flight.acked and not flight.lost
            if self._state.over and is_handed_on and flight.task.send_events:
                self._note("task-cancelled", now, {"uuid": flight.head.id})


def _iso(at: float | None) -> str | None:
    if at is None:
        return None
    try:
        return datetime.fromtimestamp(at, tz=timezone.utc).isoformat()
    except (OverflowError, OSError, ValueError):  # a moment beyond the calendar
        return None
