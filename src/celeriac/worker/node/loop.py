"""The event loop of the node, the worker process that talks to the broker and assigns jobs to children.

`celeriac.core.engine` makes all decisions, and this module carries them out. One thread waits on one selector for the
children, the main process, the broker's wakeup and the mailbox. Each iteration waits, collects events, calls `step`,
applies the effects and commits, and repeats the last three while the commit produces new events.
"""

from __future__ import annotations

import logging
import os
import selectors
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from math import inf
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import astuple, replace

from celeriac.core.engine import effects as fx
from celeriac.core.engine import events as ev
from celeriac.core.engine.events import StopRequested
from celeriac.core.engine.state import InFlightJob
from celeriac.core.engine.step import new_state, start, step
from celeriac.execution.failures import final_record
from celeriac.execution.signals import get_receivers
from celeriac.logs import tasks as log_tasks
from celeriac.logs.errors import log_server_error
from celeriac.model.errors import SchemaTooNew
from celeriac.model.message import Delivery, Head, Receipt, Record, Release, Settlement, history_of
from celeriac.model.policy import TaskPolicy
from celeriac.model.ports import Backend, Clock, SupportsWakeup
from celeriac.pools.pool import HostedPool
from celeriac.pools.spawner import Exited, Spawned
from celeriac.wire.ipc import (
    DoneFrame,
    FromChild,
    HelloFrame,
    JobFrame,
    RecordFrame,
    ResumedFrame,
    ReturnedFrame,
    WaitingFrame,
)
from celeriac.wire.protocol2 import decode_head
from celeriac.worker.autoscale import PoolScaling
from celeriac.worker.child.ticks import TICK_BYTES
from celeriac.worker.config import WorkerConfig
from celeriac.worker.control.responder import ControlRequest
from celeriac.worker.control.revoked import RevokedTasks, SetQueues, StampsRevoked
from celeriac.worker.control.service import ControlService
from celeriac.worker.control.snapshot import NodeSnapshot, take_snapshot
from celeriac.worker.events.emitter import EventEmitter
from celeriac.worker.health import NodeStatus
from celeriac.worker.log.pools import log_engine_message
from celeriac.worker.node.blocking_consumer import BlockingConsumer
from celeriac.worker.node.consumer import UNAVAILABLE_ERRORS, Arrived, BrokerConsumer, Committed, Committer
from celeriac.worker.node.gathering import Gathering
from celeriac.worker.node.overlaps import OverlapKeeper
from celeriac.worker.node.permits import LimitKeys, PermitService
from celeriac.worker.node.start_failures import StartFailures
from celeriac.worker.node.startup import revive_known
from celeriac.worker.node.stop_signals import StopSignals
from celeriac.worker.node.threads import LeaseRenewer, Mailbox
from celeriac.worker.observers.events import TaskEventPublisher
from celeriac.worker.observers.history import HistoryRecorder
from celeriac.worker.observers.mail import FailureMailer
from celeriac.worker.steps.notifier import NODE_SIGNALS, TaskNotifier

if TYPE_CHECKING:
    from celeriac.worker.observers.metrics import WorkerMetrics

log = logging.getLogger("celeriac.worker")

_STEPS_MAX = 64
"""Maximum engine steps per iteration, so that reading from children is not starved."""
_WAIT_MAX_S = 5.0
_SNAPSHOT_S = 5.0


class NodeHooks(Struct, frozen=True):
    """What the node reports to user code. All are called on the node's thread and must not block."""

    notifier: TaskNotifier | None = None
    on_ready: Callable[[], bool] = lambda: False
    """Returns whether the node must take no task until it gets `SetQueues`."""
    on_stop: Callable[[str, StopRequested, bool], object] = lambda _signal, _request, _is_cold: None
    """Called for each shutdown signal with its name, the stop request, and whether the shutdown is cold."""


class Node:
    """The event loop that connects the broker, the engine and the children.

    Args:
        pool: The children. The node shares the pool's selector and spawner.
        control: The service that answers remote control, or None if that is disabled.
    """

    _overlaps: OverlapKeeper | None = None

    def __init__(
        self,
        config: WorkerConfig,
        broker: Any,
        backend: Backend | None,
        tasks: Mapping[str, TaskPolicy],
        pool: HostedPool,
        clock: Clock,
        control: ControlService | None = None,
    ) -> None:
        self._config = config
        self._broker = broker
        self._backend = backend
        self._pool = pool
        self._spawner = pool.spawner
        self._selector = selector = pool.selector
        self._clock = clock
        self._tasks = tasks
        self._state = new_state(config.policy, tasks)
        self._held: dict[Receipt, Delivery] = {}
        self._records: list[Record] = []
        self._finished: list[InFlightJob] = []  # those whose outcomes a store may yet refuse
        self._refused: list[ev.Event] = []
        self._exit: int | None = None
        self._stops = StopSignals(config.grace_s, config.soft_grace_s)
        self._start_failures = StartFailures()
        self._moved_at = clock.monotonic()
        self._log_received = log.isEnabledFor(logging.INFO)
        self._received = log_tasks.ReceivedTracker()
        self._mailbox = Mailbox()
        consumer_class: Callable[..., BrokerConsumer] = (
            BrokerConsumer if isinstance(broker, SupportsWakeup) else BlockingConsumer
        )
        committer = Committer(self._broker, backend, log_server_error)
        committer.conclude, committer.encode_failure = self._conclude_refused, self._encode_failure
        self._consumer = consumer_class(self._broker, committer, config.queues, selector, clock, log_server_error)
        self._renewer = LeaseRenewer(
            broker,
            config.lease_s,
            lambda: list(self._held),
            lambda: self._moved_at,
            self._mailbox,
            clock,
            log_server_error,
        )
        self._renewer.unpark, self._renewer.running = (lambda: revive_known(broker, tasks)), pool.keys_running
        self._permits: PermitService | None = None
        self._control = control
        self.scaling = PoolScaling(self._state.default_pool, self._mailbox.post, broker, config)
        self._control_requests: list[ControlRequest] = []
        self._revoked = RevokedTasks(keeps_ids=not self._broker.facts.cancels)
        self._totals = dict.fromkeys(tasks, 0)
        self.mailer: FailureMailer | None = None
        self.history: HistoryRecorder | None = None
        self._publisher: TaskEventPublisher | None = None
        self._task_events: TaskEventPublisher | None = None  # the publisher, while task events are enabled
        self._notifies: TaskNotifier | None = None  # the notifier, while user code listens
        self._is_running = False
        self.metrics: WorkerMetrics | None = None
        self.hooks = NodeHooks()

    def post(self, event: object) -> None:
        """Pass an event to the node, from any thread."""
        self._mailbox.post(event)

    def snapshot(self) -> NodeSnapshot:
        """Return the node's state, from another thread. Raises TimeoutError if the node's thread does not answer."""
        if not self._is_running:
            return self._take_snapshot()
        asked: Future[NodeSnapshot] = Future()
        self.post(asked)
        return asked.result(_SNAPSHOT_S)

    def status(self) -> NodeStatus | None:
        """Return what the probes need, without waiting for the node's thread, or None if the node is not running."""
        overdue_s = self._clock.monotonic() - self._moved_at - _WAIT_MAX_S
        return NodeStatus(self._state, self._consumer.status(), overdue_s) if self._is_running else None

    def _take_snapshot(self) -> NodeSnapshot:
        now = ev.Now(self._clock.monotonic(), self._clock.wall())
        return take_snapshot(self._state, self._pool.pids(), self._totals, now)

    def set_state_store(self, make_store: Callable[[str], Backend]) -> None:
        """Set the factory of the store for cluster-wide limits. Call this before `run`."""
        self._overlaps = OverlapKeeper(self._state, make_store)
        self._permits = PermitService(make_store, self._config.lease_s, self._clock, self._mailbox.post)
        self._state.limits.defers_cheaply = self._broker.facts.atomic_commit or self._broker.facts.atomic_follow_ups
        self._state.limits.key_of = LimitKeys(self._config.results.accept)

    def set_give_up(self, give_up: Callable[[], object]) -> None:
        """Set the callback that ends the node when only a new process can continue. Call this before `run`."""
        self._renewer.give_up = give_up

    def set_emitter(self, emitter: EventEmitter | None) -> None:
        """Set the emitter of worker and task events. Call this before `run`."""
        if emitter is not None:
            self._publisher = TaskEventPublisher(emitter, self._state, self._clock, self._totals)
        if self._control is not None:
            self._control.emitter = emitter

    def run(self) -> int:
        """Run until told to stop, and return the exit code."""
        self._selector.register(self._spawner.fileno(), selectors.EVENT_READ, ("spawner", 0))
        self._selector.register(self._mailbox.fileno(), selectors.EVENT_READ, ("mail", 0))
        self._moved_at, self._is_running = self._clock.monotonic(), True  # bootsteps may have taken long to start
        if self.hooks.on_ready():
            self._consumer.take_from(())
        self._renewer.start()
        if self._control is not None:
            self._control.start(self._mailbox, log_server_error)
        if self._publisher is not None:
            self._publisher.emitter.start()
        try:
            self._apply(start(self._state, ev.Now(self._clock.monotonic(), self._clock.wall())))
            self._work()
            self._consumer.commit_last()
        finally:
            self._is_running = False
            for event in self._mailbox.collect():
                if isinstance(event, Future):
                    event.set_result(self._take_snapshot())
            self._renewer.stop()
            if self._control is not None:
                self._control.stop()
            if self._publisher is not None:
                self._publisher.emitter.stop()
        return self._finish(self._exit or 0)

    def _finish(self, code: int) -> int:
        self._renewer.join(timeout=5.0)
        if self._control is not None:
            self._control.close()
        if self._permits is not None:
            self._permits.close()
        self._consumer.close()
        self._pool.close()
        if self._overlaps is not None:
            self._overlaps.close()
        self._selector.unregister(self._mailbox.fileno())
        self._selector.unregister(self._spawner.fileno())
        self._mailbox.close()
        return code

    def _work(self) -> None:
        """Run the event loop until the engine requests an exit."""
        state, consumer, clock, publisher = self._state, self._consumer, self._clock, self._publisher
        pool, gathering, notifier = self._pool, Gathering(tuple(state.pools.values())), self.hooks.notifier
        events: list[ev.Event] = []
        gathered = 0
        while True:
            if consumer.rearming is not None:
                consumer.rearming.rearm()
            if pause_s := gathering.pause_s(gathered, pool.is_congested, clock.monotonic() - self._moved_at):
                pool.is_congested = False
                time.sleep(pause_s)
            now = clock.monotonic()
            ends_at = now if events else min(consumer.due_at, now + _WAIT_MAX_S, state.wake_at or inf)
            ready = self._selector.select(max(0.0, ends_at - now))
            self._moved_at = now = clock.monotonic()
            before = len(events)
            if publisher is not None:
                self._task_events = publisher if publisher.emitter.task_events else None
            if notifier is not None:
                self._notifies = notifier if notifier.hooked or any(map(get_receivers, NODE_SIGNALS)) else None
            self._gather(ready, events)
            gathered = len(events) - before
            if state.wake_at is not None and state.wake_at <= now:
                events += self._poll_started()
                events.append(ev.Tick())
            if consumer.too_new is not None:
                events += self._stop(str(consumer.too_new), "misconfigured")
            elif consumer.lost_at is not None:
                events += self._stop_after_outage(now - consumer.lost_at)
                if self._permits is not None:
                    self._permits.outage_at = now
            if self._records:
                # Write these before the next commit, so that STARTED cannot overwrite a task's final state.
                self._write_records()
            for _ in range(_STEPS_MAX):
                if events:
                    self._apply(step(state, events, ev.Now(clock.monotonic(), clock.wall())))
                    events = []
                if self._exit is not None:
                    return
                if now < consumer.due_at:
                    break
                results = consumer.step()
                if self._refused:
                    events, self._refused = self._refused, []
                if consumer.pending_start_records:
                    # Secure after the commit, so that finished jobs are not charged a crash if one of these kills the
                    # node.
                    results.append(consumer.secured())
                for one in results:
                    events.append(self._arrived(one.deliveries) if isinstance(one, Arrived) else self._confirmed(one))
                if not events:
                    break
            if self._control_requests and self._control is not None:
                asked, self._control_requests = self._control_requests, []
                self._control.answer(asked, state, self._pool.pids(), self._totals)

            if self._task_events is not None:
                self._task_events.emitter.flush()

    # Events.

    def _stop_after_outage(self, outage_s: float) -> list[ev.Event]:
        """Return a request to stop if the broker has been unavailable for longer than the settings allow."""
        limit_s = self._config.outage_max_s
        if limit_s is None or outage_s < limit_s:
            return []
        text = "the broker is unavailable; giving up (see broker_connection_retry and broker_connection_max_retries)"
        return self._stop(text, "broker_away")

    def _stop(self, reason: str, action: str) -> list[ev.Event]:
        """Log the reason and return the request for a warm shutdown, unless one is under way."""
        if not self._stops.begin():
            return []
        log.critical("%s", reason, extra={"action": action})
        request = StopRequested(self._config.grace_s, os.EX_UNAVAILABLE)
        self._pool.announce_shutdown()
        self.hooks.on_stop("SIGTERM", request, False)
        return [request]

    def _poll_started(self) -> list[ev.Event]:
        """Poll the slot table for jobs that have started. Children do not report starts."""
        seen = self._pool.newly_started()
        if self._task_events is not None:
            self._task_events.on_started(seen)
        if self._notifies is not None and self._notifies.hooked and seen:
            self._notifies.on_started(self._state, seen, self._pool.pids())
        return [ev.JobStarted(child, seq, at) for child, seq, at in seen]

    def _gather(self, ready: Sequence[tuple[selectors.SelectorKey, int]], events: list[ev.Event]) -> None:
        if self._finished and not self._consumer.has_outcomes:
            self._finished = []
        for key, mask in ready:
            kind, child = key.data
            if kind == "child":
                if mask & selectors.EVENT_WRITE:
                    self._pool.writable(child)
                if mask & selectors.EVENT_READ:
                    self._from_child(child, self._pool.readable(child), events)
            elif kind == "wakeup":
                self._consumer.on_wakeup()
            elif kind == "mail":
                self._from_mail(events)
            else:
                self._from_spawner(events)

    def _from_mail(self, events: list[ev.Event]) -> None:
        for event in self._mailbox.collect():
            if isinstance(event, ev.LeaseLost):
                for receipt in event.receipts:
                    self._held.pop(receipt, None)
            elif isinstance(event, ControlRequest):
                events += self._poll_started()
                self._control_requests.append(event)
                if event.cancelled is None:
                    continue
                event = event.cancelled  # noqa: PLW2901 - the reply lists the tasks that it ends
            elif isinstance(event, Future):
                event.set_result(self._take_snapshot())
                continue
            elif isinstance(event, SchemaTooNew):
                self._consumer.too_new = event
                continue
            elif isinstance(event, SetQueues):
                self._consumer.take_from(event.queues)
                self.scaling.pool.queues = event.queues
                continue
            if isinstance(event, (ev.TasksCancelled, StampsRevoked)):
                event = self._revoked.note(event, self._state)  # noqa: PLW2901 - resolved to this node's tasks
            events.append(event)

    def _from_child(self, child: int, frames: Sequence[FromChild], events: list[ev.Event]) -> None:
        known = self._state.children.get(child)
        in_flight, totals, task_events = known.in_flight if known is not None else {}, self._totals, self._task_events
        chords = self._consumer.chords
        observers = [each for each in (self.mailer, self.history, task_events, self.metrics) if each is not None]
        for frame in frames:
            if isinstance(frame, DoneFrame):
                if (job := in_flight.get(frame.seq)) is not None:
                    self._finished.append(job)
                    if job.head.task in totals:
                        totals[job.head.task] += 1
                    if frame.part is not None and chords is not None:
                        chords.add(job.receipt, frame.part)
                    for observer in observers:
                        observer.on_finished(job, frame)
                    if self._notifies is not None:
                        self._notifies.on_finished(job, frame, lambda: self._pool.pids().get(child))
                events.append(
                    ev.JobFinished(
                        child,
                        frame.seq,
                        frame.state,
                        frame.verdict,
                        frame.runtime_s,
                        frame.records,
                        frame.follow_ups,
                        frame.retiring,
                        frame.passed,
                    )
                )
            elif isinstance(frame, ReturnedFrame):
                if task_events is not None:
                    task_events.on_returned(frame.seqs)
                if chords is not None:
                    chords.try_count()  # before a returned job can be counted by another child
                events.append(ev.JobsReturned(child, frame.seqs))
            elif isinstance(frame, RecordFrame):
                self._records.append(frame.record)
            elif isinstance(frame, WaitingFrame):
                events.append(ev.JobWaiting(child, frame.seq))
            elif isinstance(frame, ResumedFrame):
                events.append(ev.JobResumed(child, frame.seq))
            else:
                self._start_failures.is_settled = True
                events.append(ev.ChildUp(child, self._pool.slots(child)))

    def _from_spawner(self, events: list[ev.Event]) -> None:
        try:
            news = self._spawner.receive()
        except EOFError:
            log.critical("the main process is gone; the node is exiting", extra={"action": "main_gone"})
            self._exit = 1
            return
        for item in news:
            if isinstance(item, Spawned):
                self._pool.adopt(item)
            elif isinstance(item, Exited):
                gone = self._pool.gone(item)
                # A child that started and died at once is reported only as dead.
                self._from_child(
                    gone.child,
                    [last_frame for last_frame in gone.unread_frames if not isinstance(last_frame, HelloFrame)],
                    events,
                )
                if self._task_events is not None:
                    self._task_events.on_child_died(gone.child)
                if self._consumer.chords is not None:
                    self._consumer.chords.try_count()  # before its other jobs can be counted by another child
                events.append(ev.ChildDied(gone.child, gone.running, gone.status, gone.garbled))
                events += self._start_failures.on_died(self._state.children.get(gone.child), gone.status)
            else:
                request = self._stops.on_signal(item)
                self._pool.announce_shutdown()
                self.hooks.on_stop(item.name, request, self._stops.is_cold)
                events.append(request)

    def _arrived(self, deliveries: Sequence[Delivery]) -> ev.Delivered:
        arrivals: list[ev.Arrival] = []
        held, accept = self._held, self._config.results.accept
        log_received, task_events, notifies = self._log_received, self._task_events, self._notifies
        is_reported = log_received or task_events is not None or notifies is not None
        for delivery in deliveries:
            held[delivery.receipt] = delivery
            try:
                head = decode_head(delivery.message, accept)
            except Exception as exc:  # noqa: BLE001 - no malformed message may end the node
                log_tasks.message_unreadable(delivery.message.id, delivery.message.task, exc)
                arrivals.append(ev.Arrival(delivery, None, str(exc)))
                if notifies is not None:
                    notifies.on_received(delivery, None)
            else:
                if self._revoked.any and self._revoked.covers(delivery.message):
                    delivery = replace(delivery, cancelled=True)  # noqa: PLW2901 - the engine need not know why
                if is_reported and self._received.is_new(head.id):
                    if log_received:
                        log_tasks.task_received(head)
                    if task_events is not None:
                        task_events.on_received(head, delivery)
                    if notifies is not None:
                        notifies.on_received(delivery, head)
                arrivals.append(ev.Arrival(delivery, head, None))
        return ev.Delivered(tuple(arrivals))

    # Effects.

    def _apply(self, effects: Sequence[fx.Effect]) -> None:
        has_hooks = self.hooks.notifier is not None and bool(self.hooks.notifier.hooked)
        is_watched = has_hooks or self.mailer is not None or self.history is not None or self._task_events is not None
        for effect in effects:
            if isinstance(effect, fx.RunJobs):
                frames: list[JobFrame] = []
                for job in effect.jobs:
                    delivery, final = job.arrival.delivery, job.conclude
                    key, attempt = delivery.receipt
                    head, is_first = job.arrival.head, not (delivery.redelivered or delivery.history)
                    history = 0 if is_first else history_of(delivery)
                    frames.append(
                        JobFrame(
                            job.seq,
                            key if isinstance(key, int) and final is None else 0,
                            delivery.message,
                            attempt,
                            history,
                            history > 0,
                            None if final is None else astuple(final),
                            is_watched,
                            head.group if head and head.linked and is_first and self._consumer.chords else None,
                        )
                    )
                    if TICK_BYTES in delivery.message.headers and self._overlaps is not None:
                        self._overlaps.add(effect.child, frames[-1])
                self._pool.submit(effect.child, frames)
            elif isinstance(effect, fx.Settle):
                self._settle(effect)
            elif isinstance(effect, fx.RequestMessages):
                self._consumer.want(effect.limit)
            else:
                self._apply_rare(effect)

    def _apply_rare(self, effect: fx.Effect) -> None:
        if isinstance(effect, fx.RecallJobs):
            self._pool.recall(effect.child, effect.seqs)
        elif isinstance(effect, fx.InterruptJob):
            if self._task_events is not None and effect.how == "terminate":
                self._task_events.on_terminating(effect.child, effect.seq, effect.signal)
            if self._notifies is not None:
                self._notifies.on_interrupted(self._state, effect)
            self._pool.interrupt(effect.child, effect.seq, effect.how, effect.signal)
        elif isinstance(effect, fx.SecureDelivery):
            self._consumer.record_start(effect.receipt)
        elif isinstance(effect, (fx.RequestPermits, fx.ReleasePermits)):
            assert self._permits is not None, "a node that runs limited tasks needs set_state_store"
            self._permits.submit(effect)
        elif isinstance(effect, fx.SpawnChild):
            self._pool.start(effect.child, effect.pool, alone=effect.alone)
        elif isinstance(effect, fx.KillChild):
            self._pool.kill(effect.child)
        elif isinstance(effect, fx.RetireChild):
            self._pool.retire(effect.child)
        elif isinstance(effect, fx.ResizeChild):
            self._pool.resize(effect.child, effect.slots)
        elif isinstance(effect, fx.LogMessage):
            log_engine_message(effect, self._pool)
        elif isinstance(effect, fx.Dropped):
            log_tasks.outcome_dropped(effect.head, log_tasks.LEASE_LOST)
        elif isinstance(effect, fx.ExitNode):
            self._exit = effect.code

    def _settle(self, effect: fx.Settle) -> None:
        settlements: list[Settlement] = []
        confirm: list[Receipt] = []
        if self.mailer is not None:
            self.mailer.on_settled(effect.items)
        if self.history is not None:
            self.history.on_settled(effect.items, self._held)
        if self._task_events is not None:
            self._task_events.on_settled(effect.items)
        if self.metrics is not None:
            self.metrics.on_settled(effect.items)
        is_reported = self._log_received or self._task_events is not None or self._notifies is not None
        for item in effect.items:
            receipt, records = item.receipt, item.records
            if item.final is not None and item.head is not None:
                record = final_record(item.final, item.head, item.reply_to, self._config.results, self._clock.wall())
                records = (*records, record)
            delivery, verdict = None if receipt is None else self._held.pop(receipt, None), item.verdict
            if item.ended is not None and item.head is not None and self._notifies is not None:
                self._notifies.on_ended(delivery, item.head, item.ended)
            if receipt is not None:
                if is_reported and delivery is not None and isinstance(verdict, Release) and not verdict.crashed:
                    self._received.set_aside(delivery.message.id)
                if item.confirm:
                    confirm.append(receipt)
            settlements.append(Settlement(receipt, item.verdict, records, item.follow_ups, item.passed, item.head))
        self._consumer.settle(settlements, confirm)

    def _confirmed(self, news: Committed) -> ev.Confirmed:
        for receipt in news.stale:
            self._held.pop(receipt, None)
        return ev.Confirmed(news.done, news.stale)

    def _conclude_refused(self, settlement: Settlement, final: fx.FinalState) -> bool:
        """Give the job of a refused settlement back to the engine. Return False if no child can conclude it."""
        job = next((job for job in self._finished if job.head is settlement.head), None)
        if job is None or self._exit is not None:
            return False
        if job.receipt is not None:
            self._held[job.receipt] = job.arrival.delivery
        self._refused.append(ev.OutcomeRefused(job.arrival, job.head, job.acked, settlement.verdict, astuple(final)))
        return True

    def _encode_failure(self, record: Record, final: fx.FinalState) -> Sequence[Record]:
        return [final_record(final, Head(record.id, ""), record.reply_to, self._config.results, self._clock.wall())]

    def _write_records(self) -> None:
        """Write STARTED and later intermediate states. They are informational, so a failure is only logged."""
        records, self._records = self._records, []
        if self._backend is None:
            return
        try:
            self._backend.write(records)
        except UNAVAILABLE_ERRORS as exc:
            log_server_error("started_not_written", f"could not store the STARTED state of tasks: {exc}")
