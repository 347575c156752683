"""Writing of task states that user code sets, through `Task.update_state` or `app.backend`."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from celeriac.model import states
from celeriac.model.context import Context, get_current_run
from celeriac.model.message import Record
from celeriac.model.ports import Backend
from celeriac.model.shield import shielded
from celeriac.wire.records import ExtendedFields, RecordHead, encode_failure, encode_state
from celeriac.wire.serializers import serializer_named

if TYPE_CHECKING:
    from celeriac.app import Celeriac

_START_WAIT_S = 1.0
"""How long a task waits for its STARTED record. The node writes it at once, so a longer delay means a fault."""
_START_POLL_S = 0.002


def write_state(
    app: Celeriac, task_id: str, state: str, meta: Any, request: Context | None, traceback: str | None = None
) -> None:
    """Write one state record, unless results are disabled.

    An exception in `meta` is stored in Celery's format. In an exception state, other data is wrapped in an Exception,
    because readers cannot decode anything else there.
    """
    if not app.watcher.keeps_results():
        return
    run = get_current_run()
    if run is not None and run.context.id != task_id:
        run = None
    head = make_record_head(app, task_id, request if request is not None or run is None else run.context)
    if state in states.EXCEPTION_STATES and meta is not None and not _is_exception(meta):
        meta = Exception(meta)
    if isinstance(meta, BaseException):
        record = encode_failure(head, meta, traceback, time.time(), state)
    else:
        record = encode_state(head, state, meta, time.time(), traceback)
    backend = app.watcher.backend()
    if run is not None and run.started is not None:
        if run.started.is_followed or not _is_written(backend, run.started.record):
            # Use the same channel as STARTED, which preserves the order. A time limit must not interrupt the write.
            run.started.is_followed = True
            shielded(run.started.write)(record)
            return
        run.started = None
    backend.write([record])


def _is_exception(meta: Any) -> bool:
    return isinstance(meta, BaseException) or (isinstance(meta, Mapping) and "exc_type" in meta)


def _is_written(backend: Backend, started: Record) -> bool:
    """Wait briefly for STARTED to be stored, and return True if it is. A later write would replace the user's state."""
    if backend.facts.addressed:  # only the client that waits for the result can read it
        return False
    end = time.monotonic() + _START_WAIT_S
    while time.monotonic() < end:
        found = backend.read([started.id])[0]
        if found is not None and found.payload == started.payload:
            return True
        time.sleep(_START_POLL_S)
    return False


def make_record_head(app: Celeriac, task_id: str, request: Context | None) -> RecordHead:
    """Return the metadata for a record that is written outside a worker's normal handling of a task's outcome."""
    conf = app.conf
    extended = None
    if request is not None and conf["result_extended"]:
        queue = (request.delivery_info or {}).get("routing_key")
        extended = ExtendedFields(
            str(request.task), request.args or (), request.kwargs or {}, request.hostname, request.retries, queue
        )
    return RecordHead(
        task_id,
        request.group if request is not None else None,
        request.parent_id if request is not None else None,
        extended=extended,
        expires_s=conf.seconds("result_expires"),
        reply_to=(request.reply_to or "") if request is not None else "",
        serializer=serializer_named(conf["result_serializer"]),
        compression=conf["result_compression"],
    )
