"""Revoking many tasks, as bulk actions.

In the console's list of tasks, an operator either picks some rows (`RevokeIds`), or asks for all running tasks that
match the filter (`RevokeMatching`). Both actions give each page of ids to `TaskOperations`, which makes the revocation.

A revocation keeps a task from starting. With `terminate`, the workers are also asked to stop the tasks that they are
running. These cases decide what an action reports:

| The task | In the report | Reason |
|---|---|---|
| It is to be terminated, and no worker confirms that. | Skipped | It is revoked all the same, but may still be running. |
| It is durable, and has failed. | Counted, with a warning | The revocation ends it, so it cannot be retried. |
| It is durable, and owes undos. | Counted, with a warning | A cancellation runs them, and a termination does not. |
| It is durable, and has given up. Or it is to be cancelled, and only its undos are left. | Skipped | The revocation would not end it. |
| It matches, but was sent after the action began. | Left out | The operator has not seen it in the preview. |
| The search cannot tell whether it matches. | Left out, with a warning | Only a certain match may be changed. |
| Any other, even if its id is unknown | Counted | A revocation is stored without a search for the task. |
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from celeriac._core.model.errors import BackendRejected
from celeriac._core.model.ids import created_at
from celeriac.operations.bulk import (
    PAGE_SIZE,
    BulkAction,
    BulkReport,
    PlanRow,
    decode_cursor,
    digest_of,
    distinct_ids,
    encode_cursor,
)
from celeriac.operations.messages import LISTED_MAX
from celeriac.operations.subjects import shortened
from celeriac.operations.tasks.details import TaskOperations
from celeriac.operations.tasks.listing import TaskFilter, TaskList
from celeriac.operations.waiting.selection import UNREADABLE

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
        named_max = self._bounds.rows_max if dry_run else 0
        return revoke_page(self._tasks, ids, terminate=self._terminate, dry_run=dry_run, named_max=named_max)


class RevokeMatching(BulkAction):
    """Revokes the running tasks that match a filter. With `terminate`, it also stops them.

    It leaves waiting tasks alone. The action that deletes those from their queue needs no revocation for each.
    """

    def __init__(self, tasks: TaskOperations, task_list: TaskList, selection: TaskFilter, *, terminate: bool) -> None:
        self._tasks = tasks
        self._task_list = task_list
        self._selection = selection
        self._terminate = terminate

    def start(self) -> str:
        """Return the cursor of the first page."""
        return encode_cursor((time.time(), None))

    def run_page(self, cursor: str, *, dry_run: bool = False) -> BulkReport:
        """Carry out one page. Its cursor has the time at which the action began, and the cursor of the list."""
        began_at, list_cursor = decode_cursor(cursor, tuple[float, str | None])

        # The cursor of the running tasks is an index, and the rows move up as tasks end, so a second page could miss
        # some. The first page is therefore as large as possible.
        page = self._task_list.page("running", self._selection, limit=LISTED_MAX, cursor=list_cursor)
        # A generated id tells when its task was sent. For any other id, the start of the run is used.
        earlier = [task for task in page.tasks if (created_at(task.id) or task.at or 0) <= began_at]
        selected = {task.id: task for task in earlier if self._bounds.allows(task.id)}
        report = revoke_page(self._tasks, [*selected], terminate=self._terminate, dry_run=dry_run)

        def row_of(task_id: str, effect: str) -> PlanRow:
            task = selected[task_id]
            arguments = self._tasks.named_arguments(task.name, task.args, task.kwargs)
            return PlanRow(task_id, task.name, shortened(arguments), effect)

        warnings = {UNREADABLE: page.unreadable} if page.unreadable else {}
        return replace(
            report,
            cursor=None if page.cursor is None else encode_cursor((began_at, page.cursor)),
            warnings={**report.warnings, **warnings},
            rows=[row_of(row.id, row.effect) for row in report.rows[: self._bounds.rows_max]],
            planned=[digest_of(row.id) for row in report.rows],
        )


def revoke_page(
    tasks: TaskOperations, ids: Sequence[str], *, terminate: bool, dry_run: bool, named_max: int = 0
) -> BulkReport:
    """Revoke the tasks of one page, or with `dry_run` only report on them."""
    # The journals are read first, because the revocation changes what they say.
    report = tasks.preview_revocation(ids, terminate=terminate, named_max=named_max)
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
