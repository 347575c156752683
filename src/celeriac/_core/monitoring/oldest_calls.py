"""The oldest due call of each task, whatever holds it: for ``celeriac_task_age_seconds`` and the warning ``late_task``.

A *look* at a queue collects *sightings* of due calls that have not started. They come from these places:

- The fronts of the queue, and the first calls of its longest lanes, which the counts have read anyway.
- If a task has `start_within`, a step of the search through the queue (`due_search.py`).
- For such tasks, the workers' records. A call that a worker holds or has deferred for a limit is not ready in the broker.
  The records also name some lanes in which these tasks wait for their limits, which the search may be far from reaching.

An age is a lower bound, because a false alarm is worse than one that comes a little later.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import NamedTuple

import msgspec

from celeriac._core.limits.table import LimitTable
from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.errors import NoStateStore
from celeriac._core.model.marks.bundles import paused_lane_of
from celeriac._core.model.message import Message, PeekedMessage
from celeriac._core.model.ports import AtomicKvStore, Broker
from celeriac._core.model.ports.backlog import ScannedMessage
from celeriac._core.monitoring.due_search import DueSearch, SearchStep
from celeriac._core.monitoring.queue_age import fronts_of, has_outdated_time, view_ready_at
from celeriac._core.monitoring.wait_restarts import read_restarts, restarted_at
from celeriac._core.monitoring.wait_starts import CallSighting, WaitStarts
from celeriac._core.monitoring.worker_registry import WorkerRecord
from celeriac._core.runtime.batches import batched

_NAMED_LANES_MAX = 20
"""How many of the lanes that workers name are read in one look."""
_CHECKED_BATCH = 100
"""How many calls of a task are checked together for being revoked."""
_CLAIMED_READ_MAX = 1000
"""How many claimed messages are searched for a call that a worker holds."""


class TaskAge(NamedTuple):
    """How long the oldest due call of a task has waited in a queue, of those that are not paused."""

    queue: str
    task: str
    task_id: str
    age_s: float
    start_within_s: float | None


class OldestCall(NamedTuple):
    """The call that a `TaskAge` is about."""

    message: Message
    """If `is_with_worker`, it has only the id, the task, the queue, the lane and the cancel scope."""
    age_s: float
    start_within_s: float | None
    is_with_worker: bool

    @property
    def is_late(self) -> bool:
        """Whether it has waited for longer than its task allows."""
        return self.start_within_s is not None and self.age_s > self.start_within_s

    def task_age(self) -> TaskAge:
        """Return it without its message."""
        return TaskAge(self.message.queue, self.message.task, self.message.id, self.age_s, self.start_within_s)


class CountedQueue(NamedTuple):
    """What the counts know about a queue."""

    name: str
    is_idle: bool
    """Whether it is paused, or has no call at all."""
    due_count: int
    lane_firsts: Sequence[PeekedMessage]
    lanes_read_at: float
    """The POSIX time at which `lane_firsts` were read. Those of a long queue are reused for a while."""


class _Known(NamedTuple):
    """What applies to all queues, read once for a round of looks."""

    policies: Mapping[str, TaskPolicy]
    start_within_s: Mapping[str, float]
    workers: Sequence[WorkerRecord]
    paused_tasks: Collection[str] = ()
    restarts: Mapping[str, float] = {}


def is_paused(message: Message, paused_tasks: Collection[str], paused_lanes: Collection[str]) -> bool:
    """Return whether a pause covers a call in a queue that is not paused itself."""
    if message.task in paused_tasks or message.lane in paused_lanes:
        return True
    return bool(paused_tasks and paused_lane_of(message, paused_tasks))


class OldestCallFinder:
    """Looks at queues, and remembers what it has seen. Thread-safe. The arguments are those of `QueueCounter`."""

    def __init__(
        self,
        broker: Callable[[], Broker],
        store: Callable[[], AtomicKvStore],
        without_spent_timers: Callable[[Sequence[PeekedMessage]], Sequence[PeekedMessage]],
        clock: Callable[[], float],
    ) -> None:
        self._broker = broker
        self._store = store
        self._without_spent_timers = without_spent_timers
        self._clock = clock

        self._lock = threading.Lock()
        self._searches: dict[str, DueSearch] = {}
        self._starts: defaultdict[str, WaitStarts] = defaultdict(WaitStarts)

    def find(
        self, queues: Sequence[CountedQueue], policies: Mapping[str, TaskPolicy], workers: Sequence[WorkerRecord]
    ) -> list[OldestCall]:
        """Return the oldest call of each known task in each queue. Raises the errors of the broker and the state store."""
        known = _Known(policies, start_within_by_task(policies, workers), workers)
        if not all(queue.is_idle for queue in queues):
            with suppress(NoStateStore):  # no task can be paused then
                store = self._store()
                known = known._replace(paused_tasks=LimitTable(store).paused_tasks(), restarts=read_restarts(store))

        with self._lock:
            return [call for queue in queues for call in self._look(queue, known)]

    def _look(self, queue: CountedQueue, known: _Known) -> list[OldestCall]:
        now = self._clock()
        starts = self._starts[queue.name]
        if queue.is_idle:
            self._searches.pop(queue.name, None)
            starts.end_look(now, is_complete=self._broker().facts.admin_sees_all)
            return []

        search = self._searches.setdefault(queue.name, DueSearch(queue.name))
        backlog = self._broker().backlog
        step = SearchStep((), is_complete=False)
        if backlog is not None and known.start_within_s:
            step = search.step(backlog, queue.due_count)

        sightings = [*_sightings(step.views, now, known), *_held_by_workers(queue.name, known)]
        if queue.due_count and not step.is_complete:
            sightings += self._at_fronts(queue, now, known)

        by_task = self._unpaused_by_task(queue.name, sightings, now, known)
        starts.end_look(now, is_complete=step.is_complete)

        oldest = [call for calls in by_task.values() if (call := self._oldest_of(calls)) is not None]
        search.follow(call.message.id for call in oldest if call.start_within_s)
        return oldest

    def _at_fronts(self, queue: CountedQueue, now: float, known: _Known) -> Iterator[CallSighting]:
        """Yield the first calls of a queue's priorities, of its longest lanes, and of the lanes that workers name."""
        broker = self._broker()
        yield from _sightings(fronts_of(broker, queue.name) or (), now, known)
        yield from _sightings(queue.lane_firsts, queue.lanes_read_at, known)

        if broker.lanes is not None:
            named = {name for each in known.workers if queue.name in each.queues for name in each.limit_lanes}
            unread = sorted(named.difference(view.message.lane for view in queue.lane_firsts))
            lanes = [broker.lanes.lane(queue.name, name) for name in unread[:_NAMED_LANES_MAX]]
            firsts = [lane.first for lane in lanes if lane is not None and lane.first is not None]
            # These views lack the time of storing, and an id is older than a message that was delayed or retried.
            yield from (each._replace(due_at=None) for each in _sightings(firsts, now, known))

    def _unpaused_by_task(
        self, queue: str, sightings: Sequence[CallSighting], now: float, known: _Known
    ) -> Mapping[str, Sequence[OldestCall]]:
        """Return the calls that are not paused, each with its age."""
        lanes = self._broker().lanes
        has_lanes = any(each.message.lane for each in sightings)
        paused_lanes = lanes.paused_lanes(queue) if lanes is not None and has_lanes else ()

        by_task: defaultdict[str, list[OldestCall]] = defaultdict(list)
        for sighting in sightings:
            message = sighting.message
            if is_paused(message, known.paused_tasks, paused_lanes):
                continue

            start_at, earlier_lanes = self._starts[queue].start_of(sighting, now, partial(self._find_claimed, queue))
            if known.restarts:
                start_at = max(start_at, _last_restart_at(known.restarts, sighting, earlier_lanes))

            age_s = max(0.0, sighting.seen_at - start_at)
            start_within_s = known.start_within_s.get(message.task)
            by_task[message.task].append(OldestCall(message, age_s, start_within_s, sighting.is_with_worker))
        return by_task

    def _find_claimed(self, queue: str, task_id: str) -> Message | None:
        broker = self._broker()
        if broker.lanes is None or broker.admin is None:
            return None
        views = broker.admin.peek(queue, _CLAIMED_READ_MAX, "claimed")
        return next((view.message for view in views if view.message.id == task_id), None)

    def _oldest_of(self, calls: Sequence[OldestCall]) -> OldestCall | None:
        """Return the oldest of a task's calls. One that a worker will only discard is passed over before it is late."""
        for some in batched(sorted(calls, key=attrgetter("age_s"), reverse=True), _CHECKED_BATCH):
            void_ids = self._void_ids([call.message for call in some if call.is_late])
            for call in some:
                if call.message.id not in void_ids:
                    return call
        return None

    def _void_ids(self, messages: Sequence[Message]) -> set[str]:
        """Return the ids of those messages that are revoked, or are spent timers of durable tasks."""
        if not messages:
            return set()

        failures = self._broker().failures
        revoked_ids = frozenset[str]() if failures is None else failures.cancelled(messages)
        unspent = self._without_spent_timers([PeekedMessage(message, "ready") for message in messages])
        live_ids = {view.message.id for view in unspent} - revoked_ids
        return {message.id for message in messages} - live_ids


def start_within_by_task(policies: Mapping[str, TaskPolicy], workers: Iterable[WorkerRecord]) -> dict[str, float]:
    """Return the `start_within` of each task that has one. The workers tell it for the tasks that this process lacks."""
    reported = {task: limit_s for each in workers for task, limit_s in each.start_within_s.items()}
    own = {task: policy.start_within_s for task, policy in policies.items() if policy.start_within_s}
    return {task: limit_s for task, limit_s in reported.items() if task not in policies} | own


def _last_restart_at(restarts: Mapping[str, float], sighting: CallSighting, earlier_lanes: Collection[str]) -> float:
    """Return `restarted_at` for a call. The pause of a key may have held it in a lane that it has left since."""
    # A failure that is retried arrives as if it were new on RabbitMQ, and so it does after a move to another lane.
    may_have_failed = sighting.was_delivered or sighting.is_with_worker or bool(earlier_lanes)
    messages = [sighting.message, *(msgspec.structs.replace(sighting.message, lane=lane) for lane in earlier_lanes)]
    return max(restarted_at(restarts, message, may_have_failed=may_have_failed) for message in messages)


def _sightings(views: Iterable[PeekedMessage], seen_at: float, known: _Known) -> Iterator[CallSighting]:
    """Yield the due calls of known tasks among some messages. Any sender can invent names, and each would get a series."""
    for view in views:
        message = view.message
        policy = known.policies.get(message.task)
        is_known = policy is not None or message.task in known.start_within_s
        # Behind the first message of an ordered lane, SQLite shows a delayed one as ready.
        is_due = view.state == "ready" and (message.eta_at or 0.0) <= seen_at
        if not (is_known and is_due):
            continue

        history = view.history if isinstance(view, ScannedMessage) else view.crashes
        was_delivered = view.attempt > 0
        is_outdated = has_outdated_time(policy, history=history, was_delivered=was_delivered)
        yield CallSighting(message, seen_at, None if is_outdated else view_ready_at(view), history, was_delivered)


def _held_by_workers(queue: str, known: _Known) -> Iterator[CallSighting]:
    for worker in known.workers:
        for call in worker.held_calls:
            if call.queue == queue:
                headers = msgspec.json.encode({"cancel_scope": call.cancel_scope})
                message = Message(call.id, call.task, queue, headers=headers, body=b"", lane=call.lane)
                yield CallSighting(
                    message, worker.seen_at, call.due_at, call.history, call.was_delivered, is_with_worker=True
                )
