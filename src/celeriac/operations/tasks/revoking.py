"""Revoking many tasks, as bulk actions.

In the console's list of tasks, an operator either picks some rows (`RevokeIds`), or asks for all running tasks that
match the filter (`RevokeMatching`). Both actions give each page of ids to `TaskOperations`, which makes the revocation.

A revocation keeps a task from starting. With `terminate`, the workers are also asked to stop the tasks that they are
running. These cases decide what an action reports:

| The task | In the report | Reason |
|---|---|---|
| It is to be terminated, and no worker confirms that. | Skipped | It is revoked all the same, but may still be running. |
| It was picked, is durable, and has failed. | Counted, with a warning | The revocation ends it, so it cannot be retried. |
| It matches, but was sent after the action began. | Left out | The operator has not seen it in the preview. |
| The search cannot tell whether it matches. | Left out, with a warning | Only a certain match may be changed. |
| Any other, even if its id is unknown | Counted | A revocation is stored without a search for the task. |
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from celeriac._core.model.ids import created_at
from celeriac.operations.bulk import PAGE_SIZE, BulkAction, BulkReport, decode_cursor, distinct_ids, encode_cursor
from celeriac.operations.messages import LISTED_MAX
from celeriac.operations.tasks.details import TaskOperations
from celeriac.operations.tasks.listing import TaskFilter, TaskList
from celeriac.operations.waiting.selection import UNREADABLE

_NOT_TERMINATED = "it was cancelled, but no worker has confirmed that it terminated it"
_FAILED_CANCELLED = "durable and failed: it runs its clean-up, and can then no longer be retried"
_FAILED_TERMINATED = "durable and failed: it runs no clean-up, and can no longer be retried"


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
        # They are counted first, because they no longer count as failed once they are revoked.
        failed_count = self._tasks.count_failed_durable(ids)
        warning = _FAILED_TERMINATED if self._terminate else _FAILED_CANCELLED
        warnings = {warning: failed_count} if failed_count else {}

        skipped = {} if dry_run else _revoke(self._tasks, ids, terminate=self._terminate)
        return BulkReport(len(ids) - len(skipped), warnings=warnings, skipped=skipped)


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
        ids = [task.id for task in page.tasks if (created_at(task.id) or task.at or 0) <= began_at]
        skipped = {} if dry_run else _revoke(self._tasks, ids, terminate=self._terminate)

        following = None if page.cursor is None else encode_cursor((began_at, page.cursor))
        warnings = {UNREADABLE: page.unreadable} if page.unreadable else {}
        return BulkReport(len(ids) - len(skipped), following, warnings, skipped)


def _revoke(tasks: TaskOperations, ids: Sequence[str], *, terminate: bool) -> dict[str, str]:
    """Revoke tasks, and return those that may not have been terminated, with the reason."""
    if terminate:
        return dict.fromkeys(tasks.terminate(ids), _NOT_TERMINATED)
    tasks.revoke(ids)
    return {}
