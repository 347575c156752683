"""The base classes of result backends that are written for Celery.

A subclass stores and loads results. Celeriac waits for results and counts chords itself, so it never calls Celery's
methods for those, such as ``apply_chord``.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta, timezone
from typing import Any, ClassVar

from celeriac import states
from celeriac._state import get_current_task
from celeriac.model.result_handle import tuple_if_handle
from celeriac.model.urls import mask_url
from celeriac.result import result_from_tuple
from celeriac.result.backend import DisabledBackend, ResultStore
from celeriac.settings.adapters import result_formats
from celeriac.wire.exceptions import ensure_picklable, exception_from, exception_record
from celeriac.wire.serialization.serializers import load_body, serializer_named
from celery.backends._adapter import CeleryBackendAdapter

__all__ = [
    "BaseBackend",
    "BaseDictBackend",
    "BaseKeyValueStoreBackend",
    "DisabledBackend",
    "KeyValueStoreBackend",
    "get_current_task",
]


class BaseBackend(ResultStore):
    """A result backend. Implement `_store_result`, `_get_task_meta_for` and `_forget`, and the same for groups."""

    instead: ClassVar[Mapping[str, str]] = {}
    READY_STATES, UNREADY_STATES = states.READY_STATES, states.UNREADY_STATES
    EXCEPTION_STATES = states.EXCEPTION_STATES
    supports_autoexpire = False
    persistent = True

    def __init__(
        self, app: Any, serializer: str | None = None, accept: Any = None, expires: Any = None, **options: Any
    ) -> None:
        super().__init__(app)
        self.url = options.get("url")
        self.serializer = serializer or app.conf["result_serializer"]
        codec = serializer_named(self.serializer)
        self.content_type, self.content_encoding = codec.content_type, codec.content_encoding
        self.accept = accept or result_formats(app.conf).accepted
        self.expires = self.prepare_expires(expires, options.get("expires_type"))

    @classmethod
    def as_adapter(cls, url: str, options: Mapping[str, Any]) -> CeleryBackendAdapter:
        """Return the adapter through which Celeriac uses this class."""
        return CeleryBackendAdapter(cls, url, options)

    def as_uri(self, include_password: bool = False) -> str:
        """Return the backend's URL, with the password masked unless `include_password` is true."""
        return (self.url or "") if include_password else mask_url(self.url or "")

    def prepare_expires(self, value: Any, type: Any = None) -> Any:  # noqa: A002 - Celery's name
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
        if meta["status"] in self.EXCEPTION_STATES:
            meta["result"] = self.exception_to_python(meta["result"])
        return meta

    def exception_to_python(self, exc: Any) -> BaseException | None:
        """Rebuild a stored exception."""
        return exception_from(exc) if exc else None

    def prepare_exception(self, exc: BaseException, serializer: str | None = None) -> Any:
        """Return an exception in the form in which it is stored."""
        name = serializer or self.serializer
        return ensure_picklable(exc) if name == "pickle" else exception_record(exc, serializer_named(name).dumps)

    def encode_result(self, result: Any, state: str) -> Any:
        """Return a return value or exception in the form in which it is stored."""
        return self.prepare_exception(result) if isinstance(result, BaseException) else tuple_if_handle(result)

    def current_task_children(self, request: Any = None) -> list[Any] | None:
        """Return the results of the tasks that a run has sent, as tuples."""
        request = request or getattr(get_current_task(), "request", None)
        return request and [tuple_if_handle(child) for child in request.children]

    def _get_result_meta(
        self, result: Any, state: str, traceback: str | None, request: Any, format_date: bool = True, **_: Any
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

    def forget(self, task_id: str) -> None:
        """Delete the record of a task."""
        self._forget(task_id)

    def save_group(self, group_id: str, result: Any) -> Any:
        """Store a `GroupResult`."""
        return self._save_group(group_id, result)

    def restore_group(self, group_id: str, cache: bool = True) -> Any:
        """Return a stored `GroupResult`, or None."""
        return (self._restore_group(group_id) or {}).get("result")

    def delete_group(self, group_id: str) -> None:
        """Delete a stored `GroupResult`."""
        self._delete_group(group_id)

    def cleanup(self) -> None:
        """Delete expired results. Schedulers request this daily, unless `supports_autoexpire` is set."""

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return whether an operation that raised `exc` may succeed if it is repeated."""
        return False


BaseDictBackend = BaseBackend


class BaseKeyValueStoreBackend(BaseBackend):
    """A result backend on a key-value store. Implement `get`, `set` and `delete`, whose keys are bytes."""

    task_keyprefix = "celery-task-meta-"
    group_keyprefix = "celery-taskset-meta-"

    def key_t(self, key: str) -> Any:
        """Convert a key to the type that the store needs."""
        return key.encode()

    def _key(self, name: str) -> Any:
        prefix = self.app.conf["result_backend_transport_options"].get("global_keyprefix") or ""
        return self.key_t(f"{prefix}{'_' if prefix and prefix[-1] not in ':_-.' else ''}{name}")

    def get_key_for_task(self, task_id: str, key: str = "") -> Any:
        """Return the key of a task's record."""
        return self._key(f"{self.task_keyprefix}{task_id}{key}")

    def get_key_for_group(self, group_id: str, key: str = "") -> Any:
        """Return the key of a saved group."""
        return self._key(f"{self.group_keyprefix}{group_id}{key}")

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
