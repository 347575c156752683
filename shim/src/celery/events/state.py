"""The cluster state built from events, with the attributes that monitors such as Flower use."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from celeriac.events import state
from celeriac.events.state import Task, Worker
from celeriac.events.task_state import STATE_OF as TASK_EVENT_TO_STATE
from celeriac.events.worker_state import FREQ_S, HEARTBEATS_MAX, LATE_FREQS
from celery._attributes import derived

__all__ = ["TASK_EVENT_TO_STATE", "State", "Task", "Worker", "heartbeat_expires"]

HEARTBEAT_DRIFT_MAX = int(state.DRIFT_MAX_S)
HEARTBEAT_EXPIRE_WINDOW = 100 * LATE_FREQS
"""The silence after which a worker is offline, as a percentage of its heartbeat interval."""
logger = state.log


def heartbeat_expires(timestamp: float, freq: float = FREQ_S, expire_window: float = HEARTBEAT_EXPIRE_WINDOW) -> float:
    """Return the time until which a heartbeat shows that its worker is alive."""
    return timestamp + float(freq) * expire_window / 100


Worker.expire_window, Worker.heartbeat_max = HEARTBEAT_EXPIRE_WINDOW, HEARTBEATS_MAX  # type: ignore[attr-defined]
Worker._fields = (  # type: ignore[attr-defined]
    "hostname", "pid", "freq", "heartbeats", "clock", "active", "processed", "loadavg", "sw_ident", "sw_ver", "sw_sys",
)  # fmt: skip
Task._fields = tuple(vars(Task()))  # type: ignore[attr-defined]
Task.hostname = property(lambda self: self.client if self.worker is None else self.worker.hostname)  # type: ignore[attr-defined]
_as_plain_dict = Task.as_dict
Task.as_dict = lambda self: {**_as_plain_dict(self), "worker": self.worker}  # Celery gives the object, not its name


class _Limited(OrderedDict[str, Any]):
    """A mapping whose `update` drops the oldest entries beyond `limit`."""

    limit: int | None = None

    def update(self, *args: Any, **kwargs: Any) -> None:
        super().update(*args, **kwargs)
        while self.limit and len(self) > self.limit:
            self.popitem(last=False)


class _TaskIndex(Mapping[str, set[Task]]):
    """A method of `State` that selects tasks by a name, and that is also a mapping from each name to its tasks."""

    def __init__(self, cluster: State, method: Callable[..., Any], name_of: Callable[[Task], str | None]) -> None:
        self._cluster = cluster
        self._select = partial(method, cluster)
        self._name_of = name_of

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._select(*args, **options)

    def __getitem__(self, name: str) -> set[Task]:
        return {task for _, task in self._select(name)}

    def _names(self) -> set[str]:
        return set(filter(None, map(self._name_of, [*self._cluster.tasks.values()])))

    def __contains__(self, name: object) -> bool:
        return name in self._names()

    def __iter__(self) -> Iterator[str]:
        return iter(self._names())

    def __len__(self) -> int:
        return len(self._names())


class State(state.State):
    """The workers and tasks of a cluster. It can be pickled, without its callbacks."""

    Task, Worker = Task, Worker

    @derived
    def tasks_by_type(self) -> Any:
        """The tasks by their name: a mapping to sets, which can also be called as Celeriac's method."""
        return _TaskIndex(self, state.State.tasks_by_type, lambda task: task.name)

    @derived
    def tasks_by_worker(self) -> Any:
        """The tasks by the name of their worker, in the same form as `tasks_by_type`."""
        return _TaskIndex(self, state.State.tasks_by_worker, lambda task: task.worker.hostname if task.worker else None)

    def __init__(
        self, callback: Any = None, workers: Any = None, tasks: Any = None, taskheap: Any = None, *args: Any, **kw: Any
    ) -> None:
        super().__init__(callback, *args, **kw)
        self.workers, self.tasks = _Limited(workers or ()), _Limited(tasks or ())
        self.workers.limit, self.tasks.limit = self.max_workers_in_memory, self.max_tasks_in_memory

    def task_event(self, type_: str, fields: dict[str, Any]) -> Any:
        """Apply the event ``task-<type_>``, and return the task and whether it is new."""
        return self.event({**fields, "type": f"task-{type_}"})[0]  # type: ignore[index]

    def worker_event(self, type_: str, fields: dict[str, Any]) -> Any:
        """Apply the event ``worker-<type_>``, and return the worker and whether it is new."""
        return self.event({**fields, "type": f"worker-{type_}"})[0]  # type: ignore[index]

    def _worker_event(self, kind: str, name: str, received_at: float, fields: Any) -> Any:
        (worker, _), _ = seen = super()._worker_event(kind, name, received_at, {**fields, "timestamp": received_at})
        if kind == "offline" and worker is not None and self.on_node_leave is None:
            self.workers[name] = worker  # monitors list it as offline
        return seen

    def clear_tasks(self, ready: bool = True) -> None:
        """Remove finished tasks, or all tasks if ``ready=False``."""
        self._clear_tasks(ready)

    def _clear_tasks(self, ready: bool = True) -> None:
        super().clear_tasks(ready)

    def __reduce__(self) -> tuple[Any, ...]:
        given = (None, dict(self.workers), dict(self.tasks), None, self.max_workers_in_memory, self.max_tasks_in_memory)
        return type(self), given, {"event_count": self.event_count, "task_count": self.task_count}
