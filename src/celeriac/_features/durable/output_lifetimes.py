"""Keeping the output of a durable task for as long as its journal.

A durable task may wait for much longer than a result is kept, and its custom state and its stream must not expire
meanwhile. Its runs therefore renew both from time to time, and give the stream the result's lifetime at the end.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from celeriac._client.protocols import TaskLike
from celeriac._core.model import states
from celeriac._core.model.errors import BackendError
from celeriac._core.model.message import Record
from celeriac._features.durable.journals.store import StoredJournal
from celeriac._features.durable.rules.lifetimes import JOURNAL_S
from celeriac._features.output.lifetimes import final_lifetime_s, open_lifetime_s
from celeriac._features.output.pages import StoredPages
from celeriac._features.output.rules import Page

_RENEWAL_S = JOURNAL_S / 4


def is_renewal_due(started_at: float, locked_at: float, now: float) -> bool:
    """Return whether a durable task has entered a new period of renewal since its last run."""
    return (now - started_at) // _RENEWAL_S > (locked_at - started_at) // _RENEWAL_S


def custom_state_of(task: TaskLike, task_id: str) -> Record | None:
    """Return the record of a task if it can be read, and has a custom state."""
    results = task._celeriac.result_app()._celeriac.result_consumer
    with suppress(BackendError):
        if not results.shares_results():
            return None

        record = results.read(task_id)
        if record is not None and record.state not in states.ALL_STATES:
            return record
    return None


def renew_output(task: TaskLike, stored: StoredJournal) -> None:
    """Keep the custom state and the stream of an unfinished durable task."""
    ttl_s = open_lifetime_s(task.app, is_durable=True)
    results = task._celeriac.result_app()._celeriac.result_consumer
    with suppress(BackendError):  # the lifetime covers several periods
        if stored.journal.has_stream:
            _renew_stream(stored, ttl_s)
        if (record := custom_state_of(task, stored.task_id)) is not None:
            results.backend().write_unless_ready(replace(record, expires_s=ttl_s))


def expire_with_result(task: TaskLike, stored: StoredJournal) -> None:
    """Give the stream of a durable task that has ended the lifetime of its result."""
    if stored.journal.has_stream and stored.journal.end in states.READY_STATES:
        with suppress(BackendError):  # it then expires later
            _renew_stream(stored, final_lifetime_s(task))


def _renew_stream(stored: StoredJournal, ttl_s: float | None) -> None:
    pages = StoredPages(stored.app, stored.task_id)
    if pages.is_empty():  # the journal has outlasted it, and a replay emits nothing
        pages.append(Page(gap="expired"), stored.app.conf["result_stream_bytes_max"], ttl_s)
    pages.renew(ttl_s)
