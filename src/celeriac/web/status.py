"""The state of a task or group as JSON data, for the status views and the gateway. Nothing here unpickles."""

from __future__ import annotations

import logging
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec

from celeriac.app.base import Celeriac
from celeriac.client.blobs import make_blobs
from celeriac.client.results import ResultConsumer
from celeriac.model import states
from celeriac.model.blobs import BLOB
from celeriac.model.errors import (
    BackendRejected,
    BrokerUnavailable,
    DecodeError,
    ImproperlyConfigured,
    OperationalError,
    SecurityError,
)
from celeriac.model.message import Record
from celeriac.model.progress import Progress, progress_of
from celeriac.result.base import rebuild_result
from celeriac.settings import Settings
from celeriac.settings.adapters import make_backend, result_formats
from celeriac.web.security import RequestError
from celeriac.wire.records import SAVED_GROUP, ResultMeta, decode_record
from celeriac.wire.result_formats import ResultFormats
from celeriac.wire.saferepr import saferepr
from celeriac.wire.serialization.serializers import RUNS_CODE

log = logging.getLogger("celeriac.web")

_ID_CHARS_MAX = 200


def read_status(app: Celeriac, task_id: str, *, tracebacks: bool = False) -> dict[str, Any]:
    """Return the state of a task, or of a group that was saved with `GroupResult.save`, without waiting.

    Args:
        app: The app whose result store is read.
        task_id: The id of the task or group.
        tracebacks: Include the traceback of an exception.

    Returns:
        Data that `json.dumps` accepts. It always has ``id``, ``status``, ``ready``, ``result`` and ``progress``. An
        exception is given as ``exc``, its class name, and ``result``, its text. A group adds ``total``, ``completed``
        and ``failed``. If the record cannot be decoded, ``unreadable`` says why.

    Raises:
        RequestError: The id is invalid, or the result store is disabled or unavailable.
    """
    check_id(task_id)
    with server_errors("result_backend"):
        results = results_without_pickle(app)
        try:
            record = results.read(task_id)
            if record is None and not results.backend().facts.addressed:
                saved = results.read(SAVED_GROUP + task_id)
                if saved is not None:
                    return _describe_group(app, task_id, saved)
        except BackendRejected:
            raise RequestError("task_id", "the result store does not accept this id") from None
        return describe_record(app, task_id, record, tracebacks=tracebacks)


def status_response(app: Celeriac, task_id: str, view: str, *, tracebacks: bool) -> tuple[dict[str, Any], int]:
    """Return the JSON body and the HTTP status code of the view ``status`` or ``done``, for any framework."""
    try:
        status = read_status(app, task_id, tracebacks=tracebacks)
    except RequestError as error:
        return error.as_json(), error.status
    return {
        "task": status if view == "status" else {"id": task_id, "executed": status["status"] == states.SUCCESS}
    }, 200


RESPONSE_HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
"""The headers of the status views."""


def check_id(task_id: str) -> None:
    """Raise RequestError unless `task_id` could be the id of a task."""
    if not 0 < len(task_id) <= _ID_CHARS_MAX or not task_id.isprintable() or task_id.startswith(SAVED_GROUP):
        raise RequestError("task_id", f"expected the id of a task: at most {_ID_CHARS_MAX} printable characters")


@contextmanager
def server_errors(setting: str) -> Generator[None]:
    """Turn the errors of the broker or result store into RequestError. Their text goes only to the log."""
    try:
        yield
    except NotImplementedError as exc:
        raise RequestError(setting, str(exc), 501) from exc
    except (OperationalError, ImproperlyConfigured) as exc:
        log.warning("an HTTP request failed: %s", exc)
        is_unsure = isinstance(exc, BrokerUnavailable) and exc.maybe_sent
        advice = "the task may have been sent" if is_unsure else "try again later"
        raise RequestError(setting, f"the server is unavailable; {advice}", 503) from exc


def results_without_pickle(app: Celeriac) -> ResultConsumer:
    """Return a consumer of the app's results that does not unpickle, as some stores do while they read a record."""
    facts = app.result_consumer.facts()
    # A backend that pushes results to their sender must be the app's own. It does not decode them.
    if facts is None or facts.addressed or RUNS_CODE.isdisjoint(result_formats(app.conf).accepted):
        return app.result_consumer
    return app.conf.derived(_make_consumer)


def _make_consumer(conf: Settings) -> ResultConsumer:
    formats = result_formats(conf)
    safe = ResultFormats(formats.written, formats.accepted - RUNS_CODE)
    return ResultConsumer(lambda: make_backend(conf, result_formats=safe))


def decode_without_pickle(app: Celeriac, record: Record) -> ResultMeta:
    """Decode a record like `app.decode_result`, but raise ContentDisallowed for pickle even if the app accepts it."""
    if record.content_type == BLOB:
        record = app.conf.derived(make_blobs).restore_record(record)
    return decode_record(record, result_formats(app.conf).accepted - RUNS_CODE)


def describe_record(app: Celeriac, task_id: str, record: Record | None, *, tracebacks: bool) -> dict[str, Any]:
    """Return a record, or the lack of one, in the format of `read_status`."""
    if record is None:
        return describe_state(task_id, states.PENDING)
    try:
        meta = decode_without_pickle(app, record)
    except (DecodeError, SecurityError) as exc:
        return _describe_unreadable(task_id, record, exc)
    return describe_state(task_id, meta.status, meta.result, meta.traceback if tracebacks else None)


def describe_state(task_id: str, state: str, value: Any = None, traceback: str | None = None) -> dict[str, Any]:
    """Return a state with its value, exception or metadata in the format of `read_status`."""
    is_ready = state in states.READY_STATES
    progress = None if is_ready else progress_of(value)
    status = {
        "id": task_id,
        "status": state,
        "ready": is_ready,
        "result": str(value) if isinstance(value, BaseException) else _as_json_value(value),
        "progress": None if progress is None else progress.as_meta(),
    }
    if isinstance(value, BaseException):
        status["exc"] = type(value).__name__
    if traceback:
        status["traceback"] = str(traceback)
    return status


def _describe_unreadable(task_id: str, record: Record, error: Exception) -> dict[str, Any]:
    is_pickle = record.content_type in RUNS_CODE
    reason = "pickled results are not read over HTTP; set result_serializer to json" if is_pickle else str(error)
    return {**describe_state(task_id, record.state), "unreadable": reason}


def _describe_group(app: Celeriac, group_id: str, saved: Record) -> dict[str, Any]:
    try:
        members: Sequence[Any] = rebuild_result(decode_without_pickle(app, saved).result, app).leaves()
    except (DecodeError, SecurityError) as exc:
        return _describe_unreadable(group_id, saved, exc)
    records = results_without_pickle(app).read_many([member.id for member in members]) if members else ()
    found = [record.state for record in records if record is not None]
    total, completed = len(members), found.count(states.SUCCESS)
    finished = sum(state in states.READY_STATES for state in found)
    if finished == total:
        state = states.SUCCESS if completed == total else states.FAILURE
    else:
        state = "PROGRESS" if found else states.PENDING
    return {
        **describe_state(group_id, state),
        "progress": Progress(finished, total).as_meta(),
        "total": total,
        "completed": completed,
        "failed": finished - completed,
    }


def _as_json_value(value: Any) -> Any:
    """Return a value in standard JSON's types: times as ISO 8601, bytes as base64, NaN as null, the rest as text."""
    try:
        return msgspec.json.decode(msgspec.json.encode(value, enc_hook=saferepr))
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError):
        return saferepr(value)
