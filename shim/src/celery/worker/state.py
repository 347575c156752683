"""Read-only views of what the worker is doing, for bootsteps, custom commands and the node's signals.

They are empty in child processes, in a test worker and before the worker has started.
"""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from typing import Any

import celeriac
from celery._state import workers

__all__ = ["SOFTWARE_INFO", "active_requests", "requests", "reserved_requests", "revoked", "total_count"]

SOFTWARE_INFO = {"sw_ident": "celeriac", "sw_ver": celeriac.__version__, "sw_sys": platform.system()}


def _ask(read: Callable[[Any], Any]) -> Any:
    """Return what `read` returns for the worker whose node runs in this process, or an empty mapping."""
    for worker in workers.values():
        if getattr(worker, "node", None) is not None:
            return read(worker)
    return {}


class _SetView(AbstractSet[Any]):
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


active_requests = _SetView(lambda worker: worker.active_requests)
"""The requests of the running tasks."""
reserved_requests = _SetView(lambda worker: worker.reserved_requests)
"""The requests of the tasks that the worker holds, including those that are running."""
requests = _MappingView(lambda worker: {request.id: request for request in worker.reserved_requests})
"""The reserved requests by task id."""
revoked = _SetView(lambda worker: worker.node.command("revoked"))
"""The ids of the tasks that the worker knows to be revoked."""
total_count = _MappingView(lambda worker: worker.stats()["total"])
"""The number of started tasks by name."""
