"""The gateway's ``Idempotency-Key``: requests with one key give one task.

A key's record fixes the task id before anything is published, and is marked as sent afterwards. A request that finds
an unmarked record and no lock publishes again with that id. If the first message had reached the broker after all,
workers drop the second, as they do with a run that two schedulers have sent.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import blake2b
from typing import Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request

from celeriac.app.task import Task
from celeriac.model.errors import BackendError, ImproperlyConfigured
from celeriac.model.ids import new_id
from celeriac.model.ports import AtomicKvStore
from celeriac.model.ticks import TICK_HEADER, TickMark
from celeriac.result import AsyncResult
from celeriac.web.openapi import KEY_CHARS_MAX, KEY_HEADER, CallBody
from celeriac.web.security import RequestError
from celeriac.web.status import server_errors

log = logging.getLogger("celeriac.web")

LOCK_S = 10.0
"""For how long a gateway that has died blocks a key. It exceeds the time of a publish with the default retries."""
_KEY = re.compile(rf'"([ -~]{{1,{KEY_CHARS_MAX}}})"|(?!")([ -~]{{1,{KEY_CHARS_MAX}}})')


class _Record(msgspec.Struct, frozen=True):
    fingerprint: str
    task_id: str
    is_sent: bool = False


def read_key(request: Request) -> str | None:
    """Return the request's key, with or without the quotes of a structured header, or None. Raises RequestError."""
    given = request.headers.getlist(KEY_HEADER)
    if not given:
        return None
    found = _KEY.fullmatch(given[0])
    if found is None or len(given) > 1:
        raise RequestError(KEY_HEADER, f"expected one key of 1 to {KEY_CHARS_MAX} ASCII characters, such as a UUID")
    return found[1] or found[2]


def _digest(*values: object) -> str:
    return blake2b(msgspec.json.encode(values, order="sorted"), digest_size=16).hexdigest()


class KeyedCall:
    """One request with a key, which is kept for `ttl_s` seconds."""

    def __init__(self, task: Task[Any, Any], body: CallBody, key: str, ttl_s: float) -> None:
        self._task = task
        self._ttl_s = ttl_s
        self._name = f"gateway:key:{_digest(task.app.main, key)}"
        self._lock = (f"{self._name}:lock", new_id().encode())
        self._fresh = _Record(_digest(task.name, body), new_id())

    async def send_once(self, send: Callable[..., Awaitable[AsyncResult[Any]]]) -> AsyncResult[Any]:
        """Call `send` with further options of `apply_async`, unless an earlier request has, and return the one result.

        Raises:
            RequestError: The key is in use, there is no state store or it is unavailable, or `send` raised it.
        """
        with server_errors("state_backend"):
            record = await run_in_threadpool(self._begin)
        if record.is_sent:
            return self._task.app.AsyncResult(record.task_id, ignored=self._task.policy.ignore_result)
        outcome: _Record | None = record
        try:
            result = await send(**self._options(record.task_id))
            outcome = _Record(record.fingerprint, result.id, is_sent=True)
        except RequestError as error:
            if error.status == 400 and record is self._fresh:  # nothing was sent, so a corrected call may use the key
                outcome = None
            raise
        finally:
            await run_in_threadpool(self._end, record, outcome)
        return result

    def _options(self, task_id: str) -> dict[str, Any]:
        if self._task.policy.unique is not None:  # a given id would turn `unique_for` off
            return {}
        mark = msgspec.structs.asdict(TickMark(task_id, new_id(), int(self._ttl_s) + 1))
        own = self._task.resolved().send.options.get("headers") or {}
        return {"task_id": task_id, "headers": {**own, TICK_HEADER: mark}}

    def _store(self) -> AtomicKvStore:
        try:
            return self._task.app.state_store.open("it")
        except ImproperlyConfigured as exc:
            if type(exc) is not ImproperlyConfigured:  # a store is named, but cannot be used
                raise
            raise RequestError(KEY_HEADER, str(exc), 501) from exc

    def _read(self, store: AtomicKvStore) -> _Record | None:
        (value,) = store.get_many([self._name])
        record = None if value is None else msgspec.json.decode(value, type=_Record)
        if record is not None and record.fingerprint != self._fresh.fingerprint:
            raise RequestError(KEY_HEADER, "it was used for another task or body; use a new key for each call", 422)
        return record

    def _begin(self) -> _Record:
        """Return the key's record. Unless it is marked as sent, this request now holds the lock."""
        store = self._store()
        record = self._read(store)
        if record is not None and record.is_sent:
            return record
        if store.add_if_absent(*self._lock, LOCK_S):
            record = None
            try:
                is_new = store.add_if_absent(self._name, msgspec.json.encode(self._fresh), self._ttl_s)
                record = self._fresh if is_new else self._read(store)
            finally:
                if record is None or record.is_sent:
                    self._unlock()
            if record is not None:
                return record
        raise RequestError(KEY_HEADER, "a request with this key is in progress; repeat this one in a moment", 409)

    def _end(self, record: _Record, outcome: _Record | None) -> None:
        try:
            if outcome is not record:
                new = None if outcome is None else msgspec.json.encode(outcome)
                self._store().compare_and_set(self._name, msgspec.json.encode(record), new, self._ttl_s)
        except BackendError as exc:  # an error response would make the client repeat a call that has succeeded
            log.warning("the %s of task %s was not updated: %s", KEY_HEADER, record.task_id, exc)
        self._unlock()

    def _unlock(self) -> None:
        with suppress(BackendError):  # the lock expires by itself
            self._store().compare_and_set(*self._lock, None, None)
