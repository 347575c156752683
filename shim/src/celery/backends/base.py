"""The base classes of result backends that are written for Celery.

The module has two parts. `ResultStore` is the class of ``app.backend`` for Celeriac's built-in stores, and the first
part adds the methods of Celery's backends to it. The second part is `BaseBackend` and its subclasses, which a program
extends in order to store and load results itself. Celeriac uses such a class through a `CeleryBackendAdapter`. For
methods that are replaced in these classes, see `celery._overrides.results`.

Celeriac waits for results and counts chords itself, so its clients and workers never call Celery's methods for those,
such as ``apply_chord``.
"""

from __future__ import annotations

import sys
from abc import ABC
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta, timezone
from traceback import format_exc
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar

from celeriac import exceptions, states
from celeriac._core.model.calls.result_handle import tuple_if_handle
from celeriac._core.model.runs.run import ExceptionInfo
from celeriac._core.model.stores.urls import mask_url
from celeriac._core.model.workflows.canvas import as_signatures
from celeriac._core.wire.exceptions import exception_from
from celeriac._core.wire.records import stored_error
from celeriac._core.wire.serialization.registry import SERIALIZERS
from celeriac._core.wire.serialization.serializers import load_body, serializer_named
from celeriac._settings.result_formats import result_formats
from celeriac._state import get_current_app, get_current_task
from celeriac.app.base import Celeriac
from celeriac.result import result_from_tuple
from celeriac.result.backend import DisabledBackend, ResultStore, write_state
from celery._attributes import derived, extends, positional
from celery._overrides.results import PREFIX
from celery._patches.canvas import maybe_signature
from celery.backends._adapter import CeleryBackendAdapter

__all__ = [
    "Backend",
    "BaseBackend",
    "BaseDictBackend",
    "BaseKeyValueStoreBackend",
    "DisabledBackend",
    "KeyValueStoreBackend",
    "get_current_task",
]


class _NoCache(dict[str, Any]):
    """A cache that stays empty, as Celery's does by default. A subclass may put results into it."""

    def __setitem__(self, key: str, value: Any) -> None:
        pass

    def update(self, *args: Any, **values: Any) -> None:
        pass

    def setdefault(self, key: str, default: Any = None) -> Any:
        return default


def _content_type_of(name: str) -> str:
    """Return the content type of a serializer. Anything else, such as a content type, is returned as it is."""
    return SERIALIZERS[name].content_type if name in SERIALIZERS else name


@extends(ResultStore)
class _ResultStore:
    """The attributes of Celery's backends that do not depend on the store.

    The decorator moves them to `ResultStore`, so that ``app.backend`` has them for every URL. One that is `derived` is
    computed on each read, until the instance is given a value of its own.
    """

    READY_STATES, UNREADY_STATES = states.READY_STATES, states.UNREADY_STATES
    EXCEPTION_STATES = states.EXCEPTION_STATES
    TimeoutError = exceptions.TimeoutError
    persistent = supports_native_join = True
    url = derived(lambda self: self.as_uri(include_password=True))
    serializer = derived(lambda self: result_formats(self.app.conf).written.removeprefix(PREFIX))
    compression = derived(lambda self: self.app.conf["result_compression"])
    content_type = derived(lambda self: serializer_named(self.serializer).content_type)
    content_encoding = derived(lambda self: serializer_named(self.serializer).content_encoding)
    accept = derived(lambda self: {*map(_content_type_of, result_formats(self.app.conf).accepted)})
    expires = derived(lambda self: self.prepare_expires(None))

    def prepare_expires(self: Any, value: Any, type: Any = None) -> Any:  # noqa: A002 - Celery's name
        """Return a lifetime in seconds, by default `result_expires`, converted with `type`."""
        value = self.app.conf["result_expires"] if value is None else value
        value = value.total_seconds() if isinstance(value, timedelta) else value
        return type(value) if type and value is not None else value

    def _encode(self, data: Any) -> tuple[str, str, Any]:
        codec = serializer_named(self.serializer)
        payload = codec.dumps(data)
        is_binary = codec.content_encoding == "binary"
        return codec.content_type, codec.content_encoding, payload if is_binary else payload.decode()

    def encode(self, data: Any) -> Any:
        """Serialize a value to text or, with a binary serializer, to bytes."""
        return self._encode(data)[2]

    def decode(self, payload: Any) -> Any:
        """Deserialize a value. Raises DecodeError."""
        if payload is None:
            return None
        data = payload.encode() if isinstance(payload, str) else bytes(payload)
        return load_body(data, self.content_type, accept=self.accept)

    def decode_result(self, payload: Any) -> Any:
        """Deserialize the record of a task."""
        return self.meta_from_decoded(self.decode(payload))

    def meta_from_decoded(self, meta: Any) -> Any:
        """Rebuild the exception in the record of a task."""
        if meta["status"] in self.EXCEPTION_STATES and not isinstance(meta["result"], bytes):  # as in a row of SQL
            meta["result"] = self.exception_to_python(meta["result"])
        return meta

    def exception_to_python(self, exc: Any) -> BaseException | None:
        """Rebuild a stored exception."""
        return exception_from(exc) if exc else None

    def prepare_exception(self, exc: BaseException, serializer: str | None = None) -> Any:
        """Return an exception in the form in which it is stored."""
        return stored_error(exc, serializer_named(serializer or self.serializer))

    def encode_result(self, result: Any, state: str) -> Any:
        """Return a return value or exception in the form in which it is stored."""
        return self.prepare_exception(result) if isinstance(result, BaseException) else self.prepare_value(result)

    def current_task_children(self, request: Any = None) -> list[Any] | None:
        """Return the results of the tasks that a run has sent, as tuples."""
        request = request or getattr(get_current_task(), "request", None)
        return request and [tuple_if_handle(child) for child in getattr(request, "children", ())]

    def _get_result_meta(
        self: Any, result: Any, state: str, traceback: str | None, request: Any, format_date: bool = True, **_: Any
    ) -> dict[str, Any]:
        now = datetime.now(timezone.utc)
        meta = {"status": state, "result": result, "traceback": traceback}
        meta["date_done"] = (now.isoformat() if format_date else now) if state in self.READY_STATES else None
        meta["children"] = self.current_task_children(request)
        if request and self.app.conf["result_extended"]:
            meta |= {"name": request.task, "args": request.args, "kwargs": request.kwargs}
            meta |= {"worker": request.hostname, "retries": request.retries}
            meta["queue"] = (request.delivery_info or {}).get("routing_key")
        return meta

    def prepare_value(self, result: Any) -> Any:
        """Return a value in the form in which it is stored."""
        return tuple_if_handle(result)

    def prepare_persistent(self: Any, enabled: bool | None = None) -> bool:
        """Return `enabled`, or else the setting `result_persistent`, or else `persistent`."""
        return next(one for one in (enabled, self.app.conf["result_persistent"], self.persistent) if one is not None)

    def store_result(
        self: Any, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **_: Any
    ) -> Any:
        """Store the state of a task, and return `result` in the form in which it is stored."""
        write_state(self.app, task_id, state, result, request, traceback)
        return self.encode_result(result, state)

    def mark_as_started(self, task_id: str, **meta: Any) -> Any:
        """Store the state STARTED with `meta`, and return that."""
        return self.store_result(task_id, meta, states.STARTED)

    def mark_as_retry(
        self,
        task_id: str,
        exc: BaseException,
        traceback: str | None = None,
        request: Any = None,
        store_result: bool = True,
        state: str = states.RETRY,
    ) -> Any:
        """Store the state RETRY, with `exc` as its cause. This does not send the task again."""
        return self.store_result(task_id, exc, state, traceback, request) if store_result else None

    def fail_from_current_stack(self: Any, task_id: str, exc: BaseException | None = None) -> ExceptionInfo:
        """Store `exc`, by default the exception that is being handled, with the traceback of the latter."""
        error: Any = exc or sys.exc_info()[1]
        info = ExceptionInfo(error, format_exc())
        self.mark_as_failure(task_id, info.exception, info.traceback)
        return info

    def chord_error_from_stack(self: Any, callback: Any, exc: BaseException | None = None) -> ExceptionInfo:
        """Fail the body of a chord that the caller has counted, and send its error callbacks with its id."""
        info = self.fail_from_current_stack(callback.id, exc)
        for errback in as_signatures(callback.options.get("link_error")):
            maybe_signature(errback, self.app).apply_async((callback.id,))
        return info

    def _get_task_meta_for(self: Any, task_id: str) -> Any:
        return ResultStore.get_task_meta(self, task_id)

    def task_result_exists(self: Any, task_id: str) -> bool:
        """Return whether a state of the task is stored."""
        return self.app.AsyncResult(task_id).exists()

    def is_cached(self, task_id: str) -> bool:
        """Return False, because a backend keeps no results in memory."""
        return False

    def get_group_meta(self: Any, group_id: str, cache: bool = True) -> dict[str, Any] | None:
        """Return the record of a saved group, or None."""
        group = self.restore_group(group_id)
        return None if group is None else {"result": group}

    get_many = positional(ResultStore.get_many, "task_ids timeout interval no_ack on_message on_interval")
    wait_for = positional(ResultStore.wait_for, "task_id timeout interval no_ack on_interval")

    def add_pending_result(self, result: Any, weak: bool = False, start_drainer: bool = True) -> Any:
        """Return `result`. It needs no registration, because it subscribes when it waits."""
        return result

    def add_pending_results(self, results: Iterable[Any], weak: bool = False) -> list[Any]:
        """Return the results as a list; see `add_pending_result`."""
        return list(results)

    def remove_pending_result(self, result: Any) -> Any:
        """Return `result`; see `add_pending_result`."""
        return result

    def wait_for_pending(self, result: Any, timeout: float | None = None, **options: Any) -> Any:
        """Return ``result.get(timeout, **options)``."""
        return result.get(timeout, **options)

    def iter_native(self, result: Any, timeout: float | None = None, **options: Any) -> Any:
        """Return ``result.iter_native(timeout, **options)``."""
        return result.iter_native(timeout, **options)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return whether an operation that raised `exc` may succeed if it is repeated."""
        return isinstance(exc, exceptions.BackendUnavailable)


@extends(DisabledBackend)
class _DisabledBackend:
    supports_native_join = False
    url = None

    @classmethod
    def as_adapter(cls, url: str, options: Mapping[str, Any]) -> None:
        """Return no adapter, so that an app which names this class stores no results."""


SyncBackendMixin = ResultStore
"""In Celery, the class with the methods that wait for results. Every backend here has them from `ResultStore`."""


class BaseBackend(ResultStore, ABC):
    """A result backend. Implement `_store_result`, `_get_task_meta_for` and `_forget`, and the same for groups."""

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Stand for what `_ResultStore` adds and what subclasses implement."""

    _alternatives: ClassVar[Mapping[str, str]] = {}
    supports_autoexpire = supports_native_join = False
    _cache: dict[str, Any] = _NoCache()

    def __init__(
        self,
        app: Celeriac,
        serializer: str | None = None,
        max_cached_results: int | None = None,
        accept: Any = None,
        expires: Any = None,
        expires_type: Any = None,
        url: str | None = None,
        **_: Any,
    ) -> None:
        super().__init__(app)
        self.url: Any = url
        self.serializer: str = serializer or self.serializer
        self.accept: Any = accept or self.accept
        self.expires = self.prepare_expires(expires, expires_type)

    @classmethod
    def __subclasshook__(cls, other: type) -> Any:
        # `app.backend` counts as an instance for every store.
        return True if cls is BaseBackend and ResultStore in other.__mro__ else NotImplemented

    @classmethod
    def as_adapter(cls, url: str, options: Mapping[str, Any]) -> CeleryBackendAdapter:
        """Return the adapter through which Celeriac uses this class."""
        return CeleryBackendAdapter(cls, url, options)

    def as_uri(self, include_password: bool = False) -> str:
        """Return the backend's URL, with the password masked unless `include_password` is true."""
        return (self.url or "") if include_password else mask_url(self.url or "")

    def store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **options: Any
    ) -> Any:
        """Store the state of a task."""
        result = self.encode_result(result, state)
        self._store_result(task_id, result, state, traceback, request=request, **options)
        return result

    def get_task_meta(self, task_id: str, cache: bool = True) -> Any:
        """Return the record of a task."""
        return self._get_task_meta_for(task_id)

    def _meta(self, task_id: str) -> Any:
        """Return the record of a task for the methods of `ResultStore`.

        The inherited method reads from the app's backend. This instance may be another backend, so it is asked itself.
        """
        return SimpleNamespace(**{"traceback": None, "children": None, **self.get_task_meta(task_id)})

    def mark_as_done(
        self, task_id: str, result: Any, request: Any = None, store_result: bool = True, state: str = states.SUCCESS
    ) -> None:
        """Store the return value of a task, and pass a member of a chord to `on_chord_part_return`."""
        super().mark_as_done(task_id, result, request, store_result, state)
        self._count(request, state, result)

    def mark_as_failure(
        self,
        task_id: str,
        exc: BaseException,
        traceback: str | None = None,
        request: Any = None,
        store_result: bool = True,
        call_errbacks: bool = True,
        state: str = states.FAILURE,
    ) -> None:
        """Store the exception of a task, and pass a member of a chord to `on_chord_part_return`."""
        super().mark_as_failure(task_id, exc, traceback, request, store_result, call_errbacks, state)
        self._count(request, state, exc)

    def _count(self, request: Any, state: str, result: Any) -> None:
        """Pass a finished member of a chord to `on_chord_part_return`, if the subclass has that method.

        This serves a program that begins chords itself, with the subclass's `apply_chord`. The chords that Celeriac
        sends are counted by the worker, and the subclass does not know them.
        """
        if getattr(request, "chord", None) and hasattr(type(self), "on_chord_part_return"):
            self.on_chord_part_return(request, state, result)

    def _get_task_meta_for(self, task_id: str) -> Any:
        raise NotImplementedError(f"{type(self).__name__} must implement _get_task_meta_for()")

    def forget(self, task_id: str) -> None:
        """Delete the record of a task."""
        self._forget(task_id)

    def save_group(self, group_id: str, result: Any) -> Any:
        """Store a `GroupResult`."""
        return self._save_group(group_id, result)

    def get_group_meta(self, group_id: str, cache: bool = True) -> Any:
        """Return the record of a saved group."""
        return self._restore_group(group_id)

    def restore_group(self, group_id: str, cache: bool = True) -> Any:
        """Return a stored `GroupResult`, or None."""
        return (self._restore_group(group_id) or {}).get("result")

    def delete_group(self, group_id: str) -> None:
        """Delete a stored `GroupResult`."""
        self._delete_group(group_id)

    def cleanup(self) -> None:
        """Delete expired results. Schedulers request this daily, unless `supports_autoexpire` is set."""


Backend = BaseDictBackend = BaseBackend


class BaseKeyValueStoreBackend(BaseBackend):
    """A result backend on a key-value store. Implement `get`, `set` and `delete`, whose keys are bytes."""

    task_keyprefix: Any = "celery-task-meta-"
    group_keyprefix: Any = "celery-taskset-meta-"
    chord_keyprefix: Any = "chord-unlock-"

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        # Programs use these attributes to search the store for keys. So an instance has them exactly as its keys begin:
        # with the global prefix, and in the type of `key_t`.
        prefix = self.app.conf["result_backend_transport_options"].get("global_keyprefix") or ""
        prefix += "_" if prefix and prefix[-1] not in ":_-." else ""
        for name in "task_keyprefix", "group_keyprefix", "chord_keyprefix":
            setattr(self, name, self._key(prefix, getattr(self, name)))

    def key_t(self, s: str | bytes) -> Any:
        """Convert a key to the type that the store needs."""
        return _text(s).encode()

    def _key(self, *parts: Any) -> Any:
        if None in parts:
            raise ValueError("a key needs the id of a task or group, not None")
        return self.key_t("".join(map(_text, parts)))

    def get_key_for_task(self, task_id: str, key: str = "") -> Any:
        """Return the key of a task's record."""
        return self._key(self.task_keyprefix, task_id, key)

    def get_key_for_group(self, group_id: str, key: str = "") -> Any:
        """Return the key of a saved group."""
        return self._key(self.group_keyprefix, group_id, key)

    def get_key_for_chord(self, group_id: str, key: str = "") -> Any:
        """Return the key under which Celery counts a chord."""
        return self._key(self.chord_keyprefix, group_id, key)

    def _strip_prefix(self, key: str | bytes) -> str:
        # "celery-task-meta-42" and "celery-taskset-meta-42" both give "42".
        text = _text(key)
        return text.removeprefix(_text(self.get_key_for_task(""))).removeprefix(_text(self.get_key_for_group("")))

    def _set_with_state(self, key: Any, value: Any, state: str) -> None:
        self.set(key, value)

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **_: Any
    ) -> None:
        meta = {**self._get_result_meta(result, state, traceback, request), "task_id": task_id}
        self._set_with_state(self.get_key_for_task(task_id), self.encode(meta), state)

    def _get_task_meta_for(self, task_id: str) -> Any:
        value = self.get(self.get_key_for_task(task_id))
        return self.decode_result(value) if value else {"status": states.PENDING, "result": None}

    def _forget(self, task_id: str) -> None:
        self.delete(self.get_key_for_task(task_id))

    def _save_group(self, group_id: str, result: Any) -> Any:
        value = self.encode({"result": result.as_tuple()})
        self._set_with_state(self.get_key_for_group(group_id), value, states.SUCCESS)
        return result

    def _restore_group(self, group_id: str) -> Any:
        value = self.get(self.get_key_for_group(group_id))
        return {"result": result_from_tuple(self.decode(value)["result"], self.app)} if value else None

    def _delete_group(self, group_id: str) -> None:
        self.delete(self.get_key_for_group(group_id))


class KeyValueStoreBackend(BaseKeyValueStoreBackend):
    """The class that key-value backends usually extend."""


def _text(value: Any) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)


def unpickle_backend(cls: Any, args: Iterable[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the backend for a pickle that Celery has written. Each pickled result contains one."""
    app = get_current_app()
    is_own_backend = isinstance(app.backend, cls) and kwargs.get("url") in (None, app.conf["result_backend"])
    if is_own_backend:
        return app.backend  # another instance would poll for results, on connections of its own
    return cls(*args, app=app, **kwargs)
