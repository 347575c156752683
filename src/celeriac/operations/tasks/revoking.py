"""Revoking many tasks, as bulk actions.

In the console's list of tasks, an operator either picks some rows (`RevokeIds`), or asks for all that match the filter:
running tasks (`revoking_running.py`), or those in a queue (`waiting/cancelling.py`). Each action gives its pages of ids
to `TaskOperations`, which makes the revocation.

A revocation keeps a task from starting. With `terminate`, the workers are also asked to stop the tasks that they are
running. These cases decide what an action reports:

| The task | In the report | Reason |
|---|---|---|
| It is to be terminated, and no worker confirms that. | Skipped | It is revoked all the same, but may still be running. |
| It is durable, and has failed. | Counted, with a warning | The revocation ends it, so it cannot be retried. |
| It is durable, and owes undos. | Counted, with a warning | A cancellation runs them, and a termination does not. |
| It is durable, and has given up. Or it is to be cancelled, and only its undos are left. | Skipped | The revocation would not end it. |
| It is to be cancelled, but has succeeded or is cancelled already. | Left out, with a warning | Nothing changes. |
| It matches, and is an undo. | Left out, with a warning | Only its own id selects it (`dependents.py`). |
| It matches, but was sent after the action began. | Left out | The operator has not seen it in the preview. |
| It is in the plan of a cancellation, and no longer matches. | Counted | The operator has confirmed it. |
| The search cannot tell whether it matches. | Left out, with a warning | Only a certain match may be changed. |
| Any other, even if its id is unknown | Counted | A revocation is stored without a search for the task. |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from celeriac._core.model.errors import BackendRejected
from celeriac.operations.bulk import (
    PAGE_SIZE,
    BulkAction,
    BulkReport,
    OnPlannedIds,
    decode_cursor,
    distinct_ids,
    encode_cursor,
    join_effects,
)
from celeriac.operations.tasks.details import TaskOperations

_STATE_REFUSED = "it was cancelled and will not start, but the result store has refused its state REVOKED: {}"
_NOT_TERMINATED = "it was cancelled, but no worker has confirmed that it terminated it"


class RevokeIds(BulkAction):
    """Revokes the tasks with these ids. With `terminate`, it also stops those that are running."""

    def __init__(self, tasks: TaskOperations, ids: str | Iterable[str], *, terminate: bool) -> None:
        self._tasks = tasks
        self._ids = distinct_ids(ids)
        self._terminate = terminate

    def start(self) -> str:
        """Return the cursor of the first page."""
        return encode_cursor(0)

    def run_page(self, cursor: str, *, dry_run: bool = False) -> BulkReport:
        """Carry out one page. Its cursor is the index of its first id."""
        start = max(0, decode_cursor(cursor, int))
        end = start + PAGE_SIZE
        report = self._revoke_page(self._ids[start:end], dry_run=dry_run)
        return replace(report, cursor=encode_cursor(end) if end < len(self._ids) else None)

    def _revoke_page(self, ids: Sequence[str], *, dry_run: bool) -> BulkReport:
        review = self._tasks.review_revocation(ids, terminate=self._terminate)
        # A task that has ended is revoked again, which completes a revocation that was interrupted.
        report = revoke_page(self._tasks, ids, terminate=self._terminate, dry_run=dry_run)
        return self._bounds.trim(with_review(report, review))


def cancelling_planned(tasks: TaskOperations, by_filter: BulkAction) -> BulkAction:
    """Return a cancellation by a filter whose run reaches each planned task, even if that has started or gone to sleep."""
    return OnPlannedIds(by_filter, partial(RevokeIds, tasks, terminate=False))


def with_review(report: BulkReport, review: BulkReport) -> BulkReport:
    """Return the report of `revoke_page` with the calls and the effects in a review, and without what that leaves out."""
    reviewed = {row.id: row for row in review.rows}
    rows = [
        replace(reviewed[row.id], effect=join_effects([row.effect, reviewed[row.id].effect]))
        for row in report.rows
        if row.id in reviewed and row.id not in report.skipped
    ]
    left_out_rows = [row for row in review.left_out_rows if row.id not in report.skipped]

    return replace(
        report,
        count=len(rows),
        warnings=dict(Counter(report.warnings) + Counter(review.warnings)),
        rows=rows,
        left_out_rows=left_out_rows,
        left_out_count=len(left_out_rows),
    )


def revoke_page(tasks: TaskOperations, ids: Sequence[str], *, terminate: bool, dry_run: bool) -> BulkReport:
    """Revoke the tasks of one page, or with `dry_run` only report on them."""
    # The journals are read first, because the revocation changes what they say.
    report = tasks.preview_revocation(ids, terminate=terminate)
    skipped = dict(report.skipped)
    revoked_ids = [task_id for task_id in ids if task_id not in skipped]

    if terminate and not dry_run:
        skipped |= dict.fromkeys(tasks.terminate(revoked_ids), _NOT_TERMINATED)
    elif not dry_run:
        try:
            tasks.revoke(revoked_ids)
        except BackendRejected as error:
            if error.refused_ids is None:
                raise
            skipped |= {task_id: _STATE_REFUSED.format(text) for task_id, text in error.refused_ids.items()}
    return replace(report, count=len(ids) - len(skipped), skipped=skipped)
