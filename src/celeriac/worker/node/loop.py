"""The node: the one process of a worker that talks to the broker and decides what its children do.

All decisions are the engine's (`core.engine`); this file carries them out. One thread, one selector: children,
main process, bell and mailbox are descriptors on it. A turn is: wait, gather events, `step`, carry out the
effects, commit; and again while that brings news.

When it pays to wait a moment, so that what children have to say is committed together.

Signals that end a worker, as its node understands them.
"""

from __future__ import annotations

import logging
import selectors
import time
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any

from msgspec.structs import replace

from celeriac.core.engine import effects as fx
from celeriac.core.engine import events as ev
from celeriac.core.engine.events import StopRequested
from celeriac.core.engine.state import PoolState
from celeriac.core.engine.step import new_state, start, step
from celeriac.model.message import Delivery, Receipt, Record, Release, Settlement, history_of
from celeriac.model.policy import TaskPolicy
from celeriac.model.ports import Backend, Clock, Pollable
from celeriac.pools.pool import HostedPool
from celeriac.pools.spawner import Exited, Signalled, Spawned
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
from celeriac.worker.child.failures import final_record
from celeriac.worker.config import WorkerConfig
from celeriac.worker.control.responder import ControlRequest
from celeriac.worker.control.revoked import RevokedTasks, SetQueues, StampsRevoked
from celeriac.worker.control.service import ControlService
from celeriac.worker.events.emitter import EventEmitter
from celeriac.worker.events.tasks import TaskEventPublisher
from celeriac.worker.log import tasks as log_tasks
from celeriac.worker.log.pools import log_engine_message
from celeriac.worker.log.throttle import log_server_error
from celeriac.worker.node.blocking_consumer import TakingLink
from celeriac.worker.node.consumer import AWAY, Arrived, Committer, Link
from celeriac.worker.node.startup import revive_known
from celeriac.worker.node.threads import Keeper, Mailbox

GATHER_S = 0.0007
"""While every child has much to do, outcomes are gathered for so long, to be committed together. A child of small tasks
ends dozens meanwhile; for longer, and it would run out of work."""
_GATHER_DEPTH = 24
"""That much: jobs in flight of the child that has the fewest."""
_GATHER_EVENTS = 16
"""Many jobs of a child of many slots may all be waiting for something: it is busy if a turn brings so much news."""


def is_worth_gathering(pools: Sequence[PoolState], gathered: int) -> bool:
    """True if some pool has work, and no child of such a pool is short of it."""
    is_busy = False
    for pool in pools:
        in_flight = [len(child.in_flight) for child in pool.hosts if child.up]
        if any(in_flight):
            if min(in_flight) < _GATHER_DEPTH or (pool.shared and gathered < _GATHER_EVENTS):
                return False
            is_busy = True
    return is_busy


log = logging.getLogger("celeriac.worker")


class Stops:
    """Those that came so far.

    :param grace_s: how long a warm end lets tasks run; None: as long as they take
    """

    def __init__(self, grace_s: float | None) -> None:
        self._grace_s = grace_s
        self._count = 0

    def heard(self, signalled: Signalled) -> StopRequested:
        """TERM and INT end warmly, QUIT and any second signal at once."""
        self._count += 1
        at_once = self._count > 1 or signalled.name == "SIGQUIT"
        code = 0 if signalled.name == "SIGTERM" else 1
        log.info("%s shutdown", "cold" if at_once else "warm", extra={"action": "shutdown", "signal": signalled.name})
        return StopRequested(0.0 if at_once else self._grace_s, code)


_STEPS_MAX = 64
"""Bound on the steps of one turn; the rest waits for the next turn, so that children are heard."""
_WAIT_MAX_S = 5.0


class Node:
    """Owns the broker's side of a worker.

    :param pool: its children; the node shares their selector and their spawner
    :param reception: answers remote control; None where nobody can ask
    """

    def __init__(
        self,
        config: WorkerConfig,
        broker: Any,
        backend: Backend | None,
        tasks: Mapping[str, TaskPolicy],
        pool: HostedPool,
        clock: Clock,
        reception: ControlService | None = None,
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
        self._held: dict[Receipt, str] = {}
        self._records: list[Record] = []
        self._exit: int | None = None
        self._stops = Stops(config.grace_s)
        self._moved_at = clock.monotonic()
        self._log_received = log.isEnabledFor(logging.INFO)
        self._received = log_tasks.Received()
        self._mailbox = Mailbox()
        line: Callable[..., Link] = Link if isinstance(broker, Pollable) else TakingLink
        self._link = line(
            self._broker,
            Committer(self._broker, backend, log_server_error),
            config.queues,
            selector,
            clock,
            log_server_error,
        )
        self._keeper = Keeper(
            broker,
            config.lease_s,
            lambda: list(self._held),
            lambda: self._moved_at,
            self._mailbox,
            clock,
            log_server_error,
        )
        self._keeper.unpark, self._keeper.running = (lambda: revive_known(broker, tasks)), pool.keys_running
        self._reception = reception
        self._asked: list[ControlRequest] = []
        self._barred = RevokedTasks(keeps_ids=not self._broker.facts.cancels)
        self._totals = dict.fromkeys(tasks, 0)
        self._narrator: TaskEventPublisher | None = None
        self._watched: TaskEventPublisher | None = None  # the same, while somebody is told of tasks

    def set_give_up(self, give_up: Callable[[], object]) -> None:
        """How to end at once when only a fresh process can go on. Before `run`."""
        self._keeper.give_up = give_up

    def set_emitter(self, emitter: EventEmitter | None) -> None:
        """Who tells of this node and its tasks. Before `run`."""
        if emitter is not None:
            self._narrator = TaskEventPublisher(emitter, self._state, self._clock, self._totals)
        if self._reception is not None:
            self._reception.emitter = emitter

    def run(self) -> int:
        """Work until told to stop; the exit code."""
        self._selector.register(self._spawner.fileno(), selectors.EVENT_READ, ("spawner", 0))
        self._selector.register(self._mailbox.fileno(), selectors.EVENT_READ, ("mail", 0))
        self._keeper.start()
        if self._reception is not None:
            self._reception.start(self._mailbox, log_server_error)
        if self._narrator is not None:
            self._narrator.emitter.start()
        try:
            self._carry(start(self._state, ev.Now(self._clock.monotonic(), self._clock.wall())))
            self._work()
            self._link.commit_last()
        finally:
            self._keeper.stop()
            if self._reception is not None:
                self._reception.stop()
            if self._narrator is not None:
                self._narrator.emitter.stop()
        return self._finish(self._exit or 0)

    def _finish(self, code: int) -> int:
        self._keeper.join(timeout=5.0)
        if self._reception is not None:
            self._reception.close()
        self._link.close()
        self._pool.close()
        self._selector.unregister(self._mailbox.fileno())
        self._selector.unregister(self._spawner.fileno())
        self._mailbox.close()
        return code

    def _work(self) -> None:
        """Turn after turn, until the engine says that it is over."""
        state, link, clock, narrator = self._state, self._link, self._clock, self._narrator
        pools = tuple(state.pools.values())
        events: list[ev.Event] = []
        gathered = 0
        while True:
            if is_worth_gathering(pools, gathered):
                time.sleep(GATHER_S)
            now = clock.monotonic()
            ends_at = now if events else min(link.due_at, now + _WAIT_MAX_S, state.wake_at or inf)
            ready = self._selector.select(max(0.0, ends_at - now))
            self._moved_at = now = clock.monotonic()
            before = len(events)
            if narrator is not None:
                self._watched = narrator if narrator.emitter.task_events else None
            self._gather(ready, events)
            gathered = len(events) - before
            if state.wake_at is not None and state.wake_at <= now:
                events += self._begun()
                events.append(ev.Tick())
            if self._records:
                # Before what is settled next: the end of a task must not be overwritten by its beginning.
                self._write_records()
            for _ in range(_STEPS_MAX):
                if events:
                    self._carry(step(state, events, ev.Now(clock.monotonic(), clock.wall())))
                    events = []
                if self._exit is not None:
                    return
                if now < link.due_at:
                    break
                told = link.step()
                if link.unsecured:
                    # After the commit: what has ended here is not to be counted if one of these ends the node.
                    told.append(link.secured())
                for news in told:
                    if isinstance(news, Arrived):
                        events.append(self._arrived(news.deliveries))
                    else:
                        for receipt in news.stale:
                            self._held.pop(receipt, None)
                        events.append(ev.Confirmed(news.done, news.stale))
                if not events:
                    break
            if self._asked and self._reception is not None:
                asked, self._asked = self._asked, []
                self._reception.answer(asked, state, self._pool.pids(), self._totals)

            if self._watched is not None:
                self._watched.emitter.flush()

    # What happened.

    def _begun(self) -> list[ev.Event]:
        """What runs is seen only when somebody looks."""
        seen = self._pool.begun()
        if self._watched is not None:
            self._watched.on_started(seen)
        return [ev.JobStarted(child, seq, at) for child, seq, at in seen]

    def _gather(self, ready: Sequence[tuple[selectors.SelectorKey, int]], events: list[ev.Event]) -> None:
        for key, mask in ready:
            kind, child = key.data
            if kind == "child":
                if mask & selectors.EVENT_WRITE:
                    self._pool.writable(child)
                if mask & selectors.EVENT_READ:
                    self._from_child(child, self._pool.readable(child), events)
            elif kind == "bell":
                self._link.rung()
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
                events += self._begun()
                self._asked.append(event)
                if event.cancelled is None:
                    continue
                event = event.cancelled  # noqa: PLW2901 - the answer tells what it ends, so both go together
            elif isinstance(event, SetQueues):
                self._link.take_from(event.queues)
                continue
            if isinstance(event, (ev.TasksCancelled, StampsRevoked)):
                event = self._barred.note(event, self._state)  # noqa: PLW2901 - what was said, and what it means here
            events.append(event)

    def _from_child(self, child: int, frames: Sequence[FromChild], events: list[ev.Event]) -> None:
        known = self._state.children.get(child)
        in_flight, totals, watched = known.in_flight if known is not None else {}, self._totals, self._watched
        for frame in frames:
            if isinstance(frame, DoneFrame):
                flight = in_flight.get(frame.seq)
                if flight is not None and flight.head.task in totals:
                    totals[flight.head.task] += 1
                if watched is not None and flight is not None:
                    watched.on_finished(flight, frame)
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
                if watched is not None:
                    watched.on_returned(frame.seqs)
                events.append(ev.JobsReturned(child, frame.seqs))
            elif isinstance(frame, RecordFrame):
                self._records.append(frame.record)
            elif isinstance(frame, WaitingFrame):
                events.append(ev.JobWaiting(child, frame.seq))
            elif isinstance(frame, ResumedFrame):
                events.append(ev.JobResumed(child, frame.seq))
            else:
                events.append(ev.ChildUp(child, self._pool.slots(child)))

    def _from_spawner(self, events: list[ev.Event]) -> None:
        try:
            news = self._spawner.receive()
        except EOFError:
            log.critical("the main process is gone; ending", extra={"action": "main_gone"})
            self._exit = 1
            return
        for item in news:
            if isinstance(item, Spawned):
                self._pool.adopt(item)
            elif isinstance(item, Exited):
                gone = self._pool.gone(item)
                # One that came up and died at once is told of by its death.
                self._from_child(
                    gone.child, [word for word in gone.last_words if not isinstance(word, HelloFrame)], events
                )
                if self._watched is not None:
                    self._watched.on_child_died(gone.child, gone.running)
                events.append(ev.ChildDied(gone.child, gone.running, gone.status, gone.garbled))
            else:
                events.append(self._stops.heard(item))

    def _arrived(self, deliveries: Sequence[Delivery]) -> ev.Delivered:
        arrivals: list[ev.Arrival] = []
        held, accept = self._held, self._config.results.accept
        log_received, watched = self._log_received, self._watched
        for delivery in deliveries:
            held[delivery.receipt] = delivery.message.id
            try:
                head = decode_head(delivery.message, accept)
            except Exception as exc:  # noqa: BLE001 - whatever a message does to its reader, it does not end the node
                log_tasks.message_unreadable(delivery.message.id, delivery.message.task, exc)
                arrivals.append(ev.Arrival(delivery, None, str(exc)))
            else:
                if (log_received or watched is not None) and self._received.is_new(head.id):
                    if log_received:
                        log_tasks.task_received(head)
                    if watched is not None:
                        watched.on_received(head, delivery)
                if self._barred.any and self._barred.covers(delivery.message):
                    delivery = replace(delivery, cancelled=True)  # noqa: PLW2901 - the engine need not know why
                arrivals.append(ev.Arrival(delivery, head, None))
        return ev.Delivered(tuple(arrivals))

    # What to do.

    def _carry(self, effects: Sequence[fx.Effect]) -> None:
        is_watched = self._watched is not None
        for effect in effects:
            if isinstance(effect, fx.RunJobs):
                frames: list[JobFrame] = []
                for job in effect.jobs:
                    delivery, final = job.arrival.delivery, job.conclude
                    key, attempt = delivery.receipt
                    frames.append(
                        JobFrame(
                            job.seq,
                            key if isinstance(key, int) and final is None else 0,
                            delivery.message,
                            attempt,
                            delivery.history or (history_of(delivery) if delivery.redelivered else 0),
                            delivery.redelivered,
                            None if final is None else (final.state, final.error, final.args),
                            is_watched,
                        )
                    )
                self._pool.submit(effect.child, frames)
            elif isinstance(effect, fx.Settle):
                self._settle(effect)
            elif isinstance(effect, fx.RequestMessages):
                self._link.want(effect.limit)
            else:
                self._carry_rare(effect)

    def _carry_rare(self, effect: fx.Effect) -> None:
        if isinstance(effect, fx.RecallJobs):
            self._pool.recall(effect.child, effect.seqs)
        elif isinstance(effect, fx.InterruptJob):
            if self._watched is not None and effect.how == "terminate":
                self._watched.on_terminating(effect.child, effect.seq, effect.signal)
            self._pool.interrupt(effect.child, effect.seq, effect.how, effect.signal)
        elif isinstance(effect, fx.SecureDelivery):
            self._link.secure(effect.receipt)
        elif isinstance(effect, fx.SpawnChild):
            self._pool.start(effect.child, effect.pool)
        elif isinstance(effect, fx.KillChild):
            self._pool.kill(effect.child)
        elif isinstance(effect, fx.RetireChild):
            self._pool.retire(effect.child)
        elif isinstance(effect, fx.LogMessage):
            log_engine_message(effect, self._pool)
        elif isinstance(effect, fx.Dropped):
            log_tasks.outcome_dropped(effect.head, log_tasks.LEASE_LOST)
        elif isinstance(effect, fx.ExitNode):
            self._exit = effect.code

    def _settle(self, effect: fx.Settle) -> None:
        settlements: list[Settlement] = []
        confirm: list[Receipt] = []
        if self._watched is not None:
            self._watched.on_settled(effect.items)
        for item in effect.items:
            receipt, records = item.receipt, item.records
            if item.final is not None and item.head is not None:
                record = final_record(item.final, item.head, item.reply_to, self._config.results, self._clock.wall())
                records = (*records, record)
            if receipt is not None:
                task_id, verdict = self._held.pop(receipt, None), item.verdict
                is_told = self._log_received or self._watched is not None
                if is_told and task_id and isinstance(verdict, Release) and not verdict.crashed:
                    self._received.set_aside(task_id)
                if item.confirm:
                    confirm.append(receipt)
            settlements.append(Settlement(receipt, item.verdict, records, item.follow_ups, item.passed, item.head))
        self._link.settle(settlements, confirm)

    def _write_records(self) -> None:
        """STARTED, and states behind it: they tell people, nothing depends on them, so a failed write is only said."""
        records, self._records = self._records, []
        if self._backend is None:
            return
        try:
            self._backend.write(records)
        except AWAY as exc:
            log_server_error("started_not_written", f"could not write that tasks have started: {exc}")
