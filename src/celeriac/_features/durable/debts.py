"""Keeping a failed task for as long as it owes an undo.

An order that fails after its charge owes a refund, and only a person can decide between a retry and a cancellation. Its
kept failure cannot remind them: that expires, is pushed out by other failures, and does not exist with ``throws`` or
``keep_failures=False``. So the journal itself records the debt, which has two effects:

- The journal and its pages get a lifetime of years (`rules.lifetimes.DEBT_S`).
- The task is in the index of debts, where operators and the revocation of its canvas find it (`journals/index.py`).

The debt is a part of `RecordedFailure`, so it ends with the next run, which is a retry, a cancellation or a termination.

It is recorded right after the failure, and before the message is acknowledged. If the worker is killed in between, the
message returns, and the task fails again.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from celeriac._core.model.message import ErrorSummary
from celeriac._features.durable.journals.index import add_debt_to_index
from celeriac._features.durable.journals.store import StoredJournal
from celeriac._features.durable.rules.records import Journal
from celeriac._features.durable.stopping import owes_undos


def record_debt(stored: StoredJournal, error: ErrorSummary | None) -> None:
    """Record the debt of a task, if it has failed and owes an undo. Idempotent. Raises BackendUnavailable.

    `error` is what operators are shown of the failure, if that is known.
    """
    failure = stored.journal.failure
    if failure is None or not (failure.has_debt or owes_undos(stored)):
        return

    # The journal comes first, because a listing removes an entry whose journal has no debt.
    stored.change(partial(_with_debt, ticket=failure.ticket, error=error))
    if stored.journal.has_debt:
        add_debt_to_index(stored)


def _with_debt(journal: Journal, ticket: str, error: ErrorSummary | None) -> Journal | None:
    """Add a debt to the failure with this ticket. Return None if it has one, or if the task has gone on since."""
    failure = journal.failure
    if failure is None or failure.ticket != ticket or failure.has_debt:
        return None
    return replace(journal, failure=replace(failure, has_debt=True, summary=error), has_had_debt=True)
