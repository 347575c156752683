"""The attributes of Celery's results that Celeriac's lack."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from celeriac._core.wire.records import ResultMeta
from celeriac.app.base import Celeriac
from celeriac.result import AsyncResult, EagerResult, ResultSet
from celeriac.result.outcomes import as_dict
from celeriac.states import PROPAGATE_STATES, READY_STATES
from celery._attributes import extends, positional

_JOIN = "timeout propagate interval callback no_ack on_message"


def _bind(result: Any, app: Celeriac) -> None:
    result._app = app  # noqa: SLF001 - a setter of that class


@extends(AsyncResult)
class _AsyncResult:
    app = AsyncResult.app.setter(_bind)  # type: ignore[attr-defined]
    task_id = AsyncResult.task_id.setter(lambda self, task_id: setattr(self, "id", task_id))  # type: ignore[attr-defined]
    supports_native_join = True
    _parents = AsyncResult.parents

    @property
    def _cache(self: Any) -> dict[str, Any] | None:
        """The record, if this object has it. Assign None to read it again, or a record to keep that one."""
        meta = self._meta() if isinstance(self, EagerResult) else self._final
        return None if meta is None else as_dict(meta)

    @_cache.setter
    def _cache(self: Any, meta: Mapping[str, Any] | None) -> None:
        if meta is None:
            self._final = None
            return

        fields = {name: meta[name] for name in ResultMeta.__struct_fields__ if name in meta}
        self.cache_final(ResultMeta(**{"task_id": self.id, **fields}))

    def _set_cache(self: Any, d: dict[str, Any]) -> dict[str, Any]:
        """Keep a record that the caller has read from the store itself, and return it."""
        self._cache = d
        return d

    def _maybe_set_cache(self: Any, meta: dict[str, Any] | None) -> dict[str, Any] | None:
        """Keep such a record if its task has finished, and return it."""
        if meta and meta["status"] in READY_STATES:
            self._cache = meta
        return meta


@extends(EagerResult)
class _EagerResult:
    _result, _state, _traceback = EagerResult.result, EagerResult.state, EagerResult.traceback

    def get(
        self: Any, timeout: Any = None, propagate: bool = True, disable_sync_subtasks: bool = True, **options: Any
    ) -> Any:
        """Return the task's value. The options of `AsyncResult.get` that concern waiting are ignored."""
        callback = options.get("callback")
        return AsyncResult.get(self, timeout, propagate, callback=callback, disable_sync_subtasks=disable_sync_subtasks)

    wait = get


@extends(ResultSet)
class _ResultSet:
    app = ResultSet.app.setter(_bind)  # type: ignore[attr-defined]
    join_native = positional(ResultSet.get, f"{_JOIN} on_interval disable_sync_subtasks")
    get = join = positional(ResultSet.get, f"{_JOIN} disable_sync_subtasks on_interval")
    maybe_throw = maybe_reraise = positional(ResultSet.maybe_throw, "callback propagate")

    def _failed_join_report(self: Any) -> Iterator[Any]:
        return (result for result in self.results if result.state in PROPAGATE_STATES)
