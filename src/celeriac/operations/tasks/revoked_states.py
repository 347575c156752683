"""Storing the state REVOKED, which a revoked call gets only when no work is under way in its name."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from celeriac._client.control import ask_for_unacked_ids
from celeriac._client.protocols import AppLike
from celeriac._client.results import ResultConsumer
from celeriac._core.control.revocation import can_revoke_waiting, unclaimed_unfinished_ids
from celeriac._core.model.errors import CeleriacError, TaskRevokedError
from celeriac._core.model.ports import Backend, Broker
from celeriac._core.model.states import READY_STATES, REVOKED
from celeriac._core.wire.records import encode_failure
from celeriac._features.durable.journals.index import unfinished_ancestors
from celeriac._features.durable.journals.store import journals_of
from celeriac.result.backend import make_record_head

_REPLY_WAIT_S = 0.25
"""It is short because a web request may be revoking, and a broker counts a killed worker as listening for a while."""


def write_revoked(app: AppLike, broker: Broker, results: ResultConsumer, ids: Sequence[str]) -> Sequence[str]:
    """Store REVOKED for those revoked calls that are neither busy nor finished, and return their ids.

    The caller leaves out the durable tasks that have begun. Raises the errors of the broker and of the result store.
    """
    backend = _shared_backend(results)
    if backend is None or broker.admin is None:
        return ()

    idle_ids = unclaimed_unfinished_ids(broker.admin, backend, ids, partial(_busy_ids, app, broker))
    if idle_ids:
        error = TaskRevokedError("revoked")
        now = time.time()
        heads = (make_record_head(app, task_id, None) for task_id in idle_ids)
        backend.write([encode_failure(head, error, None, now, REVOKED) for head in heads])
    return idle_ids


def finish_revoked(app: AppLike, ids: Sequence[str]) -> list[str]:
    """Repeat `write_revoked` for calls that were revoked earlier, and return those that are still busy."""
    broker = app._celeriac.producer.broker()
    results = app._celeriac.result_consumer
    backend = _shared_backend(results)
    if backend is None:
        return []
    if not (can_revoke_waiting(broker) and broker.facts.admin_sees_all):
        return []

    records = zip(ids, backend.read(ids), strict=True)
    unfinished_ids = {task_id for task_id, record in records if record is None or record.state not in READY_STATES}

    # A durable task gets its state after its own undos.
    unreadable_ids: set[str] = set()
    for stored in journals_of(app, sorted(unfinished_ids), unreadable_ids):
        if stored.journal.goes_on:
            unfinished_ids.discard(stored.task_id)
    unfinished_ids -= unreadable_ids

    written_ids = write_revoked(app, broker, results, sorted(unfinished_ids)) if unfinished_ids else ()
    return sorted(unfinished_ids.difference(written_ids))


def _shared_backend(results: ResultConsumer) -> Backend | None:
    """Return the result store, unless there is none or only the worker that discards a task can send its result."""
    if not results.keeps_results():
        return None

    backend = results.backend()
    return None if backend.facts.addressed else backend


def _busy_ids(app: AppLike, broker: Broker, ids: Sequence[str]) -> set[str]:
    """Return the calls whose work shows no claim: a durable task that runs its undos, or a running at-most-once task."""
    busy_ids = set[str]()
    with suppress(CeleriacError):  # a revocation goes on without the journals, and warns of that
        busy_ids |= unfinished_ancestors(app, ids)

    # A program that is written for Celery expects REVOKED at once, even for a running task.
    if not app._celeriac.follows_celery and acknowledges_early(app):
        busy_ids |= ask_for_unacked_ids(app, broker, _REPLY_WAIT_S)
    return busy_ids


def acknowledges_early(app: AppLike) -> bool:
    """Return whether the app has a task that is acknowledged before it runs."""
    return any(task._celeriac.policy.acks_late is False for task in list(app.tasks.values()))
