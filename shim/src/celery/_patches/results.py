"""The attributes of Celery's results that Celeriac's lack.

In Celery, a result reads its record with ``backend.get_task_meta`` and revokes with ``app.control.revoke``, and tests
replace those methods. Here a result normally reads the store directly, which is faster, and calls ``get_task_meta``
only if that has been replaced.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any

from celeriac._core.wire.records import ResultMeta
from celeriac.app.base import Celeriac
from celeriac.result import AsyncResult, EagerResult, ResultSet
from celeriac.result.backend import ResultStore
from celeriac.result.outcomes import as_dict
from celeriac.states import PROPAGATE_STATES, READY_STATES
from celery._attributes import derived, extends, positional, undoable
from celery._overrides.origin import is_foreign

_JOIN = "timeout propagate interval callback no_ack on_message"
# Celeriac's original methods, which the code below calls.
_read_meta = AsyncResult._meta  # noqa: SLF001
_wait = AsyncResult._wait  # noqa: SLF001
_read_current = ResultSet._read_current  # noqa: SLF001
_ends = ResultSet._ends  # noqa: SLF001
_set_backend = vars(AsyncResult)["backend"].fset
_is_foreign_function = lru_cache(maxsize=64)(is_foreign)


def _bind(result: Any, app: Celeriac) -> None:
    result._app = app  # noqa: SLF001 - a setter of that class


def _use_backend(result: Any, backend: Any) -> None:
    if issubclass(type(backend), ResultStore):  # not `isinstance`, which a mock with a spec passes
        _set_backend(result, backend)


def _replaced_reader(result: Any) -> Any:
    """Return the ``get_task_meta`` of the result's backend if a program has replaced that method or backend, else None."""
    app = result.app
    # `_backend` is the object that `app.backend` has last returned, and so the one on which a test has put its mock.
    backend = vars(result).get("backend") or getattr(app, "_backend_cache", None) or getattr(app, "_backend", None)
    reader = getattr(backend, "get_task_meta", None)
    function = getattr(reader, "__func__", None)
    return reader if function is None or _is_foreign_function(function) else None


def _as_meta(task_id: str, record: Mapping[str, Any]) -> ResultMeta:
    fields = {name: record[name] for name in ResultMeta.__struct_fields__ if name in record}
    return ResultMeta(**{"task_id": task_id, **fields, "status": record["status"]})


def _revoke(app: Any, ids: Any, connection: Any, terminate: bool, signal: Any, wait: bool, timeout: Any) -> None:
    app.control.revoke(ids, connection=connection, terminate=terminate, signal=signal, reply=wait, timeout=timeout)


@extends(ResultStore)
class _ResultStore:
    def _meta(self: Any, task_id: str) -> ResultMeta:
        # A spy on `get_task_meta` leads here, so the result must not call that method again.
        return _read_meta(AsyncResult(task_id, app=self.app))

    def get_state(self: Any, task_id: str) -> Any:
        """Return the state in the record that `get_task_meta` gives."""
        return self.get_task_meta(task_id)["status"]

    get_status = get_state

    def get_result(self: Any, task_id: str) -> Any:
        """Return the value or exception in the record that `get_task_meta` gives."""
        return self.get_task_meta(task_id).get("result")

    def get_traceback(self: Any, task_id: str) -> Any:
        """Return the traceback in the record that `get_task_meta` gives."""
        return self.get_task_meta(task_id).get("traceback")

    def get_children(self: Any, task_id: str) -> Any:
        """Return the children in the record that `get_task_meta` gives."""
        return self.get_task_meta(task_id).get("children")


@extends(AsyncResult)
class _AsyncResult:
    app = undoable(AsyncResult.app.setter(_bind), "_app")  # type: ignore[attr-defined]
    graph = derived(lambda self: self.build_graph())
    task_id = AsyncResult.task_id.setter(lambda self, task_id: setattr(self, "id", task_id))  # type: ignore[attr-defined]
    supports_native_join = True
    _parents = AsyncResult.parents

    def backend(self: Any) -> Any:
        """The result backend that was assigned, or else that of the app."""
        return vars(self).get("backend") or self.app.backend

    backend = undoable(property(backend, _use_backend), "_app")  # type: ignore[assignment]

    def _meta(self: Any) -> ResultMeta:
        reader = _replaced_reader(self) if self._final is None else None
        if reader is None:
            return _read_meta(self)

        meta = _as_meta(self.id, reader(self.id))
        self.cache_if_successful(meta)
        return meta

    def _wait(self: Any, timeout_s: Any, interval_s: float, on_message: Any, on_interval: Any, follows: bool) -> Any:
        """Ask a replaced ``get_task_meta`` once, as Celery does on Redis, and then wait for the store."""
        if _replaced_reader(self) is not None and (meta := self._meta()).status in READY_STATES:
            if on_message is not None:
                on_message(as_dict(meta))
            return meta
        return _wait(self, timeout_s, interval_s, on_message, on_interval, follows)

    def revoke(
        self: Any,
        connection: Any = None,
        terminate: bool = False,
        signal: str | None = None,
        wait: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Revoke the task with ``app.control.revoke``. With `wait`, wait up to `timeout` seconds for the workers."""
        _revoke(self.app, self.id, connection, terminate, signal, wait, timeout)

    def build_graph(self: Any, intermediate: bool = False, formatter: Any = None) -> Any:
        """Return the graph of this result and its descendants, which is also a `DependencyGraph`."""
        from celery._result_graph import ResultDependencies  # imported lazily: rarely needed

        return ResultDependencies(self.iterdeps(intermediate=intermediate), formatter)

    @property
    def _cache(self: Any) -> dict[str, Any] | None:
        """The record, if this object has it. Assign None to read it again, or a record to keep that one."""
        meta = self._meta() if isinstance(self, EagerResult) else self._final
        if meta is None:
            return None
        decoded, assigned = vars(self).get("_assigned_cache", (None, None))
        return assigned if meta is decoded else as_dict(meta)

    @_cache.setter
    def _cache(self: Any, meta: Mapping[str, Any] | None) -> None:
        if meta is None:
            del self._cache
        else:
            self.cache_final(_as_meta(self.id, meta))
            self._assigned_cache = (self._final, meta)

    @_cache.deleter
    def _cache(self: Any) -> None:
        self._final = None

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
    supports_native_join = False
    args = kwargs = date_done = queue = retries = None  # Celery has these only in a stored record

    def get(
        self: Any, timeout: Any = None, propagate: bool = True, disable_sync_subtasks: bool = True, **options: Any
    ) -> Any:
        """Return the task's value. The options of `AsyncResult.get` that concern waiting are ignored."""
        callback = options.get("callback")
        return AsyncResult.get(self, timeout, propagate, callback=callback, disable_sync_subtasks=disable_sync_subtasks)

    wait = get


@extends(ResultSet)
class _ResultSet:
    app = undoable(ResultSet.app.setter(_bind), "_app")  # type: ignore[attr-defined]
    join_native = positional(ResultSet.get, f"{_JOIN} on_interval disable_sync_subtasks")
    get = join = positional(ResultSet.get, f"{_JOIN} disable_sync_subtasks on_interval")
    maybe_throw = maybe_reraise = positional(ResultSet.maybe_throw, "callback propagate")

    def revoke(
        self: Any,
        connection: Any = None,
        terminate: bool = False,
        signal: str | None = None,
        wait: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Revoke all tasks in the set with one call of ``app.control.revoke``."""
        _revoke(self.app, self._ids_to_revoke(), connection, terminate, signal, wait, timeout)

    def _read_current(self: Any) -> Any:
        if _replaced_reader(self) is None:
            return _read_current(self)
        leaves = self.leaves()
        return leaves, [leaf.known() or leaf._meta() for leaf in leaves]  # noqa: SLF001 - our own class

    def _ends(self: Any, timeout_s: Any, interval_s: float, on_message: Any, *args: Any, **options: Any) -> Any:
        """Ask a replaced ``get_task_meta`` once for each task, and then wait for the store for the unfinished ones."""
        if _replaced_reader(self) is None:
            yield from _ends(self, timeout_s, interval_s, on_message, *args, **options)
            return

        self.check_sent()
        unfinished = []
        for leaf in self.leaves():
            meta = leaf.known() or leaf._meta()  # noqa: SLF001 - our own class
            if meta.status not in READY_STATES:
                unfinished.append(leaf)
                continue
            if on_message is not None:
                on_message(as_dict(meta))
            yield leaf, meta

        if unfinished:
            yield from _ends(ResultSet(unfinished, app=self.app), timeout_s, interval_s, on_message, *args, **options)

    def _failed_join_report(self: Any) -> Iterator[Any]:
        return (result for result in self.results if result.state in PROPAGATE_STATES)
