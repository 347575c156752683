"""Writing records by hand: states of the user's."""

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
"""A node writes at once that a task has started. One that takes longer is in trouble, and the task is not to wait for it."""
_START_LOOK_S = 0.002


def write_state(
    app: Celeriac, task_id: str, state: str, meta: Any, request: Context | None, traceback: str | None = None
) -> None:
    """Write one record, unless results are disabled; an exception as `meta` is stored as Celery stores it. In a state that only
    exceptions have, other data is the argument of one: readers find an exception there, or cannot read it."""
    if not app.watcher.keeps_results():
        return
    run = get_current_run()
    if run is not None and run.context.id != task_id:
        run = None
    head = head_of(app, task_id, request if request is not None or run is None else run.context)
    if state in states.EXCEPTION_STATES and meta is not None and not _is_exception(meta):
        meta = Exception(meta)
    if isinstance(meta, BaseException):
        record = encode_failure(head, meta, traceback, time.time(), state)
    else:
        record = encode_state(head, state, meta, time.time(), traceback)
    backend = app.watcher.backend()
    if run is not None and run.started is not None:
        if run.started.is_followed or not _is_written(backend, run.started.record):
            # On the way that STARTED went, none overtakes another. A time limit must not cut the word in two.
            run.started.is_followed = True
            shielded(run.started.write)(record)
            return
        run.started = None
    backend.write([record])


def _is_exception(meta: Any) -> bool:
    return isinstance(meta, BaseException) or (isinstance(meta, Mapping) and "exc_type" in meta)


def _is_written(backend: Backend, started: Record) -> bool:
    """Wait a moment for STARTED to be there: written later, it would replace the state of the user's."""
    if backend.facts.addressed:  # only who waits for the result could look
        return False
    end = time.monotonic() + _START_WAIT_S
    while time.monotonic() < end:
        found = backend.read([started.id])[0]
        if found is not None and found.payload == started.payload:
            return True
        time.sleep(_START_LOOK_S)
    return False


def head_of(app: Celeriac, task_id: str, request: Context | None) -> RecordHead:
    """What the record of a task says beside its state, where no run writes it."""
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
