"""The failed durable tasks that owe undos, as a source of the list of workflows, as a count, and for a retry.

Such a task is in the index of debts until it runs again. While its failure is kept too, `kept_failures.py` gives it its
row. Once it is cancelled, it is among the cancelled workflows, although no worker has taken it yet and so the history
knows nothing of that. A position in this source is a key of that index, in hexadecimal.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import NoStateStore, RightMissing
from celeriac._core.model.message import DeadLetter
from celeriac._core.model.states import FAILURE, REVOKED
from celeriac._core.monitoring.search import Match
from celeriac._features.durable.journals.index import DEBT_PREFIX, read_debts, scan_debts, started_at_of
from celeriac._features.durable.journals.store import StoredJournal, journals_of
from celeriac._features.durable.journals.views import describe_failure
from celeriac.operations.connections import Connections
from celeriac.operations.workflows.durable_steps import as_canvas, canvases_of
from celeriac.operations.workflows.durable_tasks import key_in
from celeriac.operations.workflows.kept_failures import workflow_error
from celeriac.operations.workflows.matching import WorkflowQuery
from celeriac.operations.workflows.model import Candidate, WorkflowSummary

SOURCE = "debts"
_BATCH_SIZE = 200
_COUNTED_BATCHES_MAX = 5


class DebtCount(NamedTuple):
    """How many failed workflows owe undos."""

    by_task: Counter[str]
    is_lower_bound: bool
    """Whether the counting has stopped before the end of the index."""


class _Batch(NamedTuple):
    """Some consecutive entries of the index."""

    keys: list[bytes]
    journals: Mapping[bytes, StoredJournal]
    """Those of the tasks that wait for an operator, by key."""
    cancelled: Mapping[bytes, StoredJournal]
    """Those of the tasks that have been cancelled, and that nobody has called."""
    unreadable_keys: set[bytes]


def count_debts(app: AppLike) -> DebtCount:
    """Count the debts among the latest 1,000 entries, or none if the store cannot list them. Raises BackendUnavailable."""
    by_task = Counter[str]()
    entry_count = 0
    with suppress(NoStateStore, RightMissing, NotImplementedError):
        for batch in islice(_batches(app, None), _COUNTED_BATCHES_MAX):
            by_task.update(stored.journal.task for stored in batch.journals.values())
            entry_count += len(batch.keys)
    return DebtCount(by_task, is_lower_bound=entry_count == _COUNTED_BATCHES_MAX * _BATCH_SIZE)


def unkept_debts(
    connections: Connections, query: WorkflowQuery, position: str | None, *, has_history: bool
) -> Iterator[Candidate]:
    """Yield the debts of the tasks that began before a position. Raises as `scan_debts` does, and InvalidArgument."""
    failures = connections.broker().failures
    for batch in _batches(connections.app, key_in(position, DEBT_PREFIX)):
        task_ids = [stored.task_id for stored in batch.journals.values()]
        letters = failures.find(task_ids) if failures is not None and task_ids else ()
        kept = {
            (letter.message.id, letter.message.task) for letter in letters if not (letter.parked or letter.is_conflict)
        }
        kept_ids = {task_id for task_id, _ in kept}
        unkept = [(each.task_id, each.journal) for each in batch.journals.values() if each.task_id not in kept_ids]
        canvases = canvases_of(connections, unkept) if has_history else {}

        for key in batch.keys:
            candidate = Candidate(SOURCE, key.hex(), started_at_of(key))
            stored = batch.journals.get(key)
            failure = None if stored is None else stored.journal.failure
            if key in batch.unreadable_keys:
                yield replace(candidate, match=Match.UNKNOWN)
            elif stored is None or failure is None or (stored.task_id, failure.message.task) in kept:
                yield candidate
            else:
                # An earlier step of a canvas keeps a row of its own, because a retry finds it only by its own id.
                record = canvases.get(stored.task_id)
                own_record = record if record is not None and record.end_id == stored.task_id else None
                yield as_canvas(_with_row(candidate, stored, query), own_record, failure.message, query)


def unkept_failures(connections: Connections, position: str | None) -> tuple[list[DeadLetter], str | None]:
    """Return a letter for each debt of one batch that has none, and the position of the next batch, if there is one.

    A store that cannot list the debts has none. Raises BackendUnavailable and InvalidArgument.
    """
    batch = None
    with suppress(NoStateStore, RightMissing, NotImplementedError):
        batch = next(_batches(connections.app, key_in(position, DEBT_PREFIX)), None)
    if batch is None:
        return [], None

    task_ids = [stored.task_id for stored in batch.journals.values()]
    kept_letters = connections.find_letters(task_ids) if task_ids else ()
    kept = {
        (letter.message.id, letter.message.task) for letter in kept_letters if not (letter.parked or letter.is_conflict)
    }

    letters = []
    for stored in batch.journals.values():
        failure = stored.journal.failure
        if failure is not None and (stored.task_id, failure.message.task) not in kept:
            reason = describe_failure(stored)
            letters.append(
                DeadLetter(failure.message, reason, buried_at=failure.at, failed=True, error=failure.summary)
            )
    return letters, batch.keys[-1].hex() if len(batch.keys) == _BATCH_SIZE else None


def due_cancellations(
    connections: Connections, query: WorkflowQuery, position: str | None, *, has_history: bool
) -> Iterator[Candidate]:
    """Like `unkept_debts`, for the failed tasks whose cancellation no worker has taken yet."""
    for batch in _batches(connections.app, key_in(position, DEBT_PREFIX)):
        journals = [(stored.task_id, stored.journal) for stored in batch.cancelled.values()]
        canvases = canvases_of(connections, journals) if has_history else {}

        for key in batch.keys:
            candidate = Candidate(SOURCE, key.hex(), started_at_of(key))
            stored = batch.cancelled.get(key)
            if stored is not None and (failure := stored.journal.failure) is not None:
                candidate = _with_row(candidate, stored, query)
                candidate = as_canvas(candidate, canvases.get(stored.task_id), failure.message, query)
            yield candidate


def _with_row(candidate: Candidate, stored: StoredJournal, query: WorkflowQuery) -> Candidate:
    """Complete the candidate of a task that has failed, and may have been cancelled since."""
    journal = stored.journal
    failure = journal.failure
    assert failure is not None

    row = WorkflowSummary(
        id=stored.task_id,
        kind="durable",
        name=journal.task,
        state=REVOKED if journal.is_cancelled else FAILURE,
        started_at=journal.started_at,
        ended_at=failure.at,
        error=workflow_error(query, describe_failure(stored), failure.summary, stored.task_id, call=""),
        is_cancelled=journal.is_cancelled,
    )
    match = query.compare(row, [journal.task, failure.message.task], failure.message)
    if match is Match.YES:
        row = replace(row, arguments=query.arguments_of(failure.message))
        row = query.with_error_match(row, row.error, failure.message)
    if journal.is_cancelled:  # the error still finds it, but is no longer its state
        row = replace(row, error=None)
    return replace(candidate, workflow=row, match=match)


def _batches(app: AppLike, before: bytes | None) -> Iterator[_Batch]:
    """Yield the entries before a key, the latest start first."""
    while entries := scan_debts(app, before, _BATCH_SIZE):
        unreadable_ids: set[str] = set()
        journals = read_debts(app, entries, unreadable_ids)
        cancelled = {
            key: each for key, each in journals.items() if each.journal.is_cancelled and not each.journal.caller
        }
        unreadable_keys = {entry.key for entry in entries if entry.task_id in unreadable_ids}
        yield _Batch([entry.key for entry in entries], _waiting_for_operator(app, journals), cancelled, unreadable_keys)

        if len(entries) < _BATCH_SIZE:
            return
        before = entries[-1].key


def _waiting_for_operator(app: AppLike, debts: Mapping[bytes, StoredJournal]) -> dict[bytes, StoredJournal]:
    """Leave out the tasks that have been revoked, and the called tasks for which their callers are listed.

    A caller stands for its member while it goes on, or has a debt itself. It does not for a member whose undo has failed,
    because nothing that becomes of the caller resumes that.
    """
    caller_ids = {stored.journal.caller.task_id for stored in debts.values() if stored.journal.caller is not None}
    callers = journals_of(app, [*caller_ids], unreadable=set())
    listed_ids = {each.task_id for each in callers if each.journal.goes_on or each.journal.has_debt}

    waiting = {}
    for key, stored in debts.items():
        journal = stored.journal
        caller = journal.caller
        is_part_of_caller = caller is not None and caller.task_id in listed_ids and not journal.has_failed_undo
        if not journal.is_cancellation_due and not is_part_of_caller:
            waiting[key] = stored
    return waiting
