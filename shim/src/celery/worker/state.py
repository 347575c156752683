"""What the worker is doing, and the tasks that it must not run.

In Celery, these are plain sets and dictionaries that programs read and change. In Celeriac, the worker's node has this
state, so the objects here ask the node on each use, and turn a change into a remote command for it.

`revoked` and `revoked_stamps` can be changed in every process of a worker, also before it starts. The views of requests
are read-only, and are empty in child processes and before the worker has started.
"""

from __future__ import annotations

import platform
import warnings
from collections import UserDict
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableSet
from collections.abc import Set as AbstractSet
from typing import Any

import celeriac
from celeriac._core.model.errors import ImproperlyConfigured, NoEffectWarning
from celeriac._core.runtime.signals import worker_ready
from celery._state import get_current_app, parent_node, workers

__all__ = [
    "SOFTWARE_INFO",
    "active_requests",
    "requests",
    "reserved_requests",
    "revoked",
    "revoked_stamps",
    "total_count",
]

SOFTWARE_INFO = {"sw_ident": "celeriac", "sw_ver": celeriac.__version__, "sw_sys": platform.system()}

_REPLY_TIMEOUT_S = 5.0
"""How long a process waits for its own node, which usually answers within milliseconds."""
_unsent: list[tuple[str, dict[str, Any]]] = []
"""The commands, with their arguments, that wait for the worker to start."""


def _worker_with_node() -> Any:
    """Return the worker if this process can reach its node directly, else None."""
    return next((worker for worker in workers.values() if getattr(worker, "node", None) is not None), None)


def _ask(read: Callable[[Any], Any]) -> Any:
    """Return ``read(worker)``, or an empty mapping if this process cannot reach the worker's node directly."""
    worker = _worker_with_node()
    return {} if worker is None else read(worker)


def _has_started() -> bool:
    """Return whether there is a node to ask. `parent_node` holds the worker's name if this process is a child."""
    return bool(parent_node) or _worker_with_node() is not None


def _command(name: str, **arguments: Any) -> Any:
    """Run a remote command on the node of the worker that has started, and return the reply.

    A process that has the node calls it directly. A child has to send the command through the broker.
    """
    if (worker := _worker_with_node()) is not None:
        return worker.node.command(name, **arguments)
    app = next(iter(workers), None) or get_current_app()
    if not app.conf["worker_enable_remote_control"]:
        raise ImproperlyConfigured("in a child process, celery.worker.state needs worker_enable_remote_control")
    replies = app.control.ask(name, arguments, parent_node, _REPLY_TIMEOUT_S).replies
    if not replies:
        raise TimeoutError(f"{parent_node[0]} did not answer {name} within {_REPLY_TIMEOUT_S:g} s")
    return replies[0].answer


def _revoke(name: str, **arguments: Any) -> None:
    """Have the node apply a revocation now or, if the worker has not started, before it takes its first task."""
    if _has_started():
        _command(name, **arguments)
    else:
        _unsent.append((name, arguments))
        worker_ready.connect(_send_unsent)


def _send_unsent(**_: Any) -> None:
    while _unsent:
        name, arguments = _unsent.pop(0)
        _command(name, **arguments)


def _withdraw(name: str, is_meant: Callable[[dict[str, Any]], bool]) -> None:
    """Drop the unsent commands of this name whose arguments `is_meant` accepts.

    Once the worker has started, a revocation cannot be withdrawn, so this warns.
    """
    _unsent[:] = [(other, arguments) for other, arguments in _unsent if other != name or not is_meant(arguments)]
    if _has_started():
        warnings.warn("a worker keeps a revocation; send the task again with a new id", NoEffectWarning, stacklevel=3)


class _SetView(AbstractSet[Any]):
    """A read-only set of the requests that ``read(worker)`` returns. ``in`` takes a request or a task id."""

    def __init__(self, read: Callable[[Any], Any]) -> None:
        self._read = read

    @classmethod
    def _from_iterable(cls, values: Any) -> set[Any]:
        return set(values)

    def __iter__(self) -> Iterator[Any]:
        return iter(_ask(self._read))

    def __len__(self) -> int:
        return len(_ask(self._read))

    def __contains__(self, value: object) -> bool:
        return getattr(value, "id", value) in {getattr(one, "id", one) for one in self}


class _MappingView(Mapping[str, Any]):
    def __init__(self, read: Callable[[Any], Any]) -> None:
        self._read = read

    def __getitem__(self, key: str) -> Any:
        return _ask(self._read)[key]

    def __iter__(self) -> Iterator[str]:
        return iter(_ask(self._read))

    def __len__(self) -> int:
        return len(_ask(self._read))

    def items(self) -> Any:
        return _ask(self._read).items()  # of one moment, because a task may end between two lookups

    def values(self) -> Any:
        return _ask(self._read).values()


class _Revoked(MutableSet[str]):
    """The revoked ids: those that the node reports or, before the worker has started, those in `_unsent`."""

    _from_iterable = set

    def __iter__(self) -> Iterator[str]:
        waiting = [task_id for name, arguments in _unsent if name == "revoke" for task_id in arguments["task_id"]]
        return iter(_command("revoked") if _has_started() else waiting)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __contains__(self, task_id: object) -> bool:
        return any(revoked_id == task_id for revoked_id in self)

    def add(self, value: str, now: float | None = None) -> None:
        self.update([value])

    def update(self, ids: Iterable[str]) -> None:
        if names := [*map(str, ids)]:
            _revoke("revoke", task_id=names)

    def discard(self, value: str) -> None:
        for name, arguments in _unsent:
            if name == "revoke":
                arguments["task_id"] = [task_id for task_id in arguments["task_id"] if task_id != value]
        _withdraw("revoke", lambda arguments: not arguments["task_id"])

    def clear(self) -> None:
        _withdraw("revoke", lambda _: True)


class _RevokedStamps(UserDict[str, Any]):
    def __setitem__(self, name: str, values: Any) -> None:
        listed = list(values) if isinstance(values, (list, tuple, set)) else [values]
        if listed:
            _revoke("revoke_by_stamped_headers", headers={name: listed})
        super().__setitem__(name, values)

    def __delitem__(self, name: str) -> None:
        super().__delitem__(name)
        _withdraw("revoke_by_stamped_headers", lambda arguments: name in arguments["headers"])


active_requests = _SetView(lambda worker: worker.active_requests)
"""The requests of the running tasks."""
reserved_requests = _SetView(lambda worker: worker.reserved_requests)
"""The requests of the tasks that the worker holds, including those that are running."""
requests = _MappingView(lambda worker: {request.id: request for request in worker.reserved_requests})
"""The reserved requests by task id."""
revoked = _Revoked()
"""The ids of the tasks that the worker knows to be revoked. Adding one revokes it, in the broker too."""
revoked_stamps = _RevokedStamps()
"""The stamps that this process has revoked: a value or a list of values by name. Assigning an item revokes them."""
total_count = _MappingView(lambda worker: worker.stats()["total"])
"""The number of started tasks by name."""
