"""The state of a cluster's workers and tasks, derived from their events and bounded in size."""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, TypeVar

from celeriac.events.task_state import Task
from celeriac.events.worker_state import Worker

__all__ = ["State", "Task", "Worker"]

log = logging.getLogger("celeriac.events")

DRIFT_MAX_S = 16.0
"""A larger clock difference is logged as a warning, because it makes ordering by time unreliable."""
_ENVELOPE_FIELDS = frozenset({"type", "hostname", "timestamp", "utcoffset", "pid", "clock", "local_received"})
_DRIFTING_HOSTS_MAX = 10_000

R = TypeVar("R")
K = TypeVar("K")
V = TypeVar("V")


class State:
    """A thread-safe view of workers and tasks, built from the events that are passed to `event`.

    Args:
        callback: Called with this object and each event after the event is applied.
        max_workers_in_memory: The number of workers to keep. The least recently seen are evicted.
        max_tasks_in_memory: The number of tasks to keep. The least recently seen are evicted.
        on_node_join: Called with a worker when it appears or comes back.
        on_node_leave: Called with a worker when it announces that it goes offline.
    """

    def __init__(
        self,
        callback: Callable[[State, dict[str, Any]], object] | None = None,
        max_workers_in_memory: int = 5000,
        max_tasks_in_memory: int = 10_000,
        on_node_join: Callable[[Worker], object] | None = None,
        on_node_leave: Callable[[Worker], object] | None = None,
    ) -> None:
        self.event_callback = callback
        self.max_workers_in_memory = max_workers_in_memory
        self.max_tasks_in_memory = max_tasks_in_memory
        self.on_node_join = on_node_join
        self.on_node_leave = on_node_leave

        self.workers: OrderedDict[str, Worker] = OrderedDict()
        self.tasks: OrderedDict[str, Task] = OrderedDict()
        self.event_count = 0
        self.task_count = 0
        """The number of tasks seen, including evicted ones."""

        self._lock = threading.RLock()
        self._drifting: set[str] = set()
        self._orphans: dict[str, set[str]] = {}
        """The ids of child tasks, keyed by the id of a parent that no event has mentioned yet."""

    # applying events

    def event(self, event: Mapping[str, Any]) -> tuple[tuple[Worker | Task | None, bool], str] | None:
        """Apply one event from a `Receiver`.

        Returns:
            ``((subject, is_new), kind)``, where `subject` is the worker or task and `kind` is the part of the event
                type after the hyphen. None if it is neither a worker event nor a task event.
        """
        with self._lock:
            seen = self._event(event)
        if self.event_callback is not None:
            self.event_callback(self, dict(event))
        return seen

    def _event(self, event: Mapping[str, Any]) -> tuple[tuple[Worker | Task | None, bool], str] | None:
        self.event_count += 1
        group, _, kind = str(event.get("type", "")).partition("-")  # as in "task-succeeded"
        if group not in {"worker", "task"} or not kind:
            return None

        name = str(event.get("hostname") or "")
        timestamp = float(event.get("timestamp") or 0.0)
        received_at = float(event.get("local_received") or timestamp)
        self._check_drift(name, received_at, timestamp, group, kind)

        fields = {key: value for key, value in event.items() if key not in _ENVELOPE_FIELDS}
        clock = event.get("clock") or 0
        if group == "worker":
            return self._worker_event(kind, name, received_at, {**fields, "pid": event.get("pid"), "clock": clock})

        uuid = fields.pop("uuid", None)
        if uuid is None:
            return (None, False), kind
        return self._task_event(kind, str(uuid), event, received_at, fields)

    def _worker_event(
        self, kind: str, name: str, received_at: float, fields: Mapping[str, Any]
    ) -> tuple[tuple[Worker | None, bool], str]:
        if kind == "offline" and name not in self.workers:
            return (None, False), kind
        worker, is_new = self.get_or_create_worker(name)
        was_there = worker.alive
        worker.event(kind, received_at, fields)
        if kind == "offline":
            if self.on_node_leave is not None:
                self.on_node_leave(worker)
            self.workers.pop(name, None)
        elif (is_new or not was_there) and self.on_node_join is not None:
            self.on_node_join(worker)
        return (worker, is_new), kind

    def _task_event(
        self, kind: str, uuid: str, event: Mapping[str, Any], received_at: float, fields: dict[str, Any]
    ) -> tuple[tuple[Task, bool], str]:
        task, is_new = self.get_or_create_task(uuid)
        name = str(event.get("hostname") or "")
        clock = event.get("clock") or 0

        if kind == "sent":
            fields["client"] = name
        else:
            worker, is_worker_new = self.get_or_create_worker(name)
            task.worker = worker
            if is_worker_new:
                # A task event shows that the worker is alive. Its own heartbeats will set the interval.
                worker.event("heartbeat", received_at, {"pid": event.get("pid"), "clock": clock})
                if self.on_node_join is not None:
                    self.on_node_join(worker)

        task.clock = max(task.clock, clock)
        task.event(kind, float(event.get("timestamp") or 0.0), fields)
        self._relate(task)
        return (task, is_new), kind

    def _relate(self, task: Task) -> None:
        """Link a task to its root, parent and children, as far as they are known."""
        if task.root is None and task.root_id is not None:
            task.root = self.tasks.get(task.root_id)

        if task.parent is None and task.parent_id is not None:
            task.parent = self.tasks.get(task.parent_id)
            if task.parent is not None:
                task.parent.children.add(task)
            else:
                self._orphans.setdefault(task.parent_id, set()).add(str(task.uuid))

        if self._orphans and task.uuid in self._orphans:
            for uuid in self._orphans.pop(task.uuid):
                child = self.tasks.get(uuid)
                if child is not None:
                    child.parent = task
                    task.children.add(child)

    def _check_drift(self, name: str, received_at: float, timestamp: float, group: str, kind: str) -> None:
        drift_s = abs(received_at - timestamp)
        # A client's task-sent events are often delayed, whereas a worker's events arrive promptly.
        if drift_s <= DRIFT_MAX_S or (group, kind) == ("task", "sent") or name in self._drifting:
            return
        if len(self._drifting) < _DRIFTING_HOSTS_MAX:
            self._drifting.add(name)
        log.warning(
            "the clock of %s differs from ours by %.0f seconds, or its events come late",
            name,
            drift_s,
            extra={"action": "clock_drift", "data": {"hostname": name, "drift_s": drift_s}},
        )

    def get_or_create_worker(self, hostname: str, **fields: Any) -> tuple[Worker, bool]:
        """Return the worker with this name, and whether it was created."""
        with self._lock:
            worker = self.workers.get(hostname)
            if worker is not None:
                worker.update(fields)
                self.workers.move_to_end(hostname)
                return worker, False
            worker = Worker(hostname, **fields)
            self.workers[hostname] = worker
            _shorten(self.workers, self.max_workers_in_memory)
            return worker, True

    def get_or_create_task(self, uuid: str) -> tuple[Task, bool]:
        """Return the task with this id, and whether it was created."""
        with self._lock:
            task = self.tasks.get(uuid)
            if task is not None:
                self.tasks.move_to_end(uuid)
                return task, False
            task = Task(uuid)
            self.tasks[uuid] = task
            self.task_count += 1
            for gone in _shorten(self.tasks, self.max_tasks_in_memory):
                self._forget(gone)
            return task, True

    def _forget(self, task: Task) -> None:
        """Unlink an evicted task, because the references would keep a whole long workflow in memory."""
        if task.parent is not None:
            task.parent.children.discard(task)
        for child in task.children:
            child.parent = None

        # Other children of the same parent go on waiting for it.
        if task.parent_id in self._orphans:
            siblings = self._orphans[task.parent_id]
            siblings.discard(str(task.uuid))
            if not siblings:
                del self._orphans[task.parent_id]
        self._orphans.pop(str(task.uuid), None)

        task.root = None
        task.parent = None
        task.children = set()

    # queries

    def alive_workers(self) -> Iterator[Worker]:
        """Iterate over the workers whose heartbeat has not expired."""
        with self._lock:
            return iter([worker for worker in self.workers.values() if worker.alive])

    def itertasks(self, limit: int | None = None) -> Iterator[tuple[str, Task]]:
        """Iterate over (id, task) pairs, least recently seen first."""
        with self._lock:
            return islice(iter(list(self.tasks.items())), limit)

    def tasks_by_time(self, limit: int | None = None, reverse: bool = True) -> Iterator[tuple[str, Task]]:
        """Iterate over (id, task) pairs by logical clock, timestamp and origin, newest first by default."""
        with self._lock:
            ordered = sorted(self.tasks.items(), key=_order, reverse=reverse)
        return islice(iter(ordered), limit)

    tasks_by_timestamp = tasks_by_time

    def tasks_by_type(self, name: str, limit: int | None = None, reverse: bool = True) -> Iterator[tuple[str, Task]]:
        """Iterate over the (id, task) pairs with this task name, newest first by default."""
        return _filter_tasks(self.tasks_by_time(reverse=reverse), lambda task: task.name == name, limit)

    def tasks_by_worker(
        self, hostname: str, limit: int | None = None, reverse: bool = True
    ) -> Iterator[tuple[str, Task]]:
        """Iterate over the (id, task) pairs that this worker reported, newest first by default."""

        def is_its(task: Task) -> bool:
            return task.worker is not None and task.worker.hostname == hostname

        return _filter_tasks(self.tasks_by_time(reverse=reverse), is_its, limit)

    def task_types(self) -> list[str]:
        """Return the sorted names of all known tasks."""
        with self._lock:
            return sorted({task.name for task in self.tasks.values() if task.name})

    def freeze_while(self, fun: Callable[..., R], *args: Any, **kwargs: Any) -> R:
        """Call `fun` while the state is locked, and return its result. ``clear_after=True`` then calls `clear`."""
        clear_after = kwargs.pop("clear_after", False)
        with self._lock:
            try:
                return fun(*args, **kwargs)
            finally:
                if clear_after:
                    self.clear()

    # clearing

    def clear_tasks(self, ready: bool = True) -> None:
        """Remove finished tasks, or all tasks if ``ready=False``."""
        with self._lock:
            for uuid, task in list(self.tasks.items()):
                if not ready or task.ready:
                    del self.tasks[uuid]
                    self._forget(task)

    def clear(self, ready: bool = True) -> None:
        """Remove all workers, remove tasks as `clear_tasks` does, and reset the counters."""
        with self._lock:
            self.clear_tasks(ready)
            self.workers.clear()
            self.event_count = 0
            self.task_count = 0

    def __repr__(self) -> str:
        return f"<State: events={self.event_count} tasks={self.task_count}>"


def _order(item: tuple[str, Task]) -> tuple[int, float, str]:
    _, task = item
    return task.clock, task.timestamp or 0.0, task.origin or ""


def _filter_tasks(
    tasks: Iterable[tuple[str, Task]], wanted: Callable[[Task], bool], limit: int | None
) -> Iterator[tuple[str, Task]]:
    return islice(((uuid, task) for uuid, task in tasks if wanted(task)), limit)


def _shorten(kept: OrderedDict[K, V], size_max: int) -> list[V]:
    gone: list[V] = []
    while len(kept) > size_max:
        gone.append(kept.popitem(last=False)[1])
    return gone
