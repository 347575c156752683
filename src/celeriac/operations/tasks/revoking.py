"""Revoking many tasks of the list: those that were picked, or all running ones that match."""

from __future__ import annotations

import time
from collections.abc import Sequence

from celeriac._core.model.ids import created_at
from celeriac._core.model.states import REVOKED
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

    def __init__(self, tasks: TaskOperations, ids: Sequence[str], *, terminate: bool) -> None:
        self._tasks = tasks
        self._ids = distinct_ids(ids)
        self._terminate = terminate

    def start(self) -> str:
        """Return the cursor of the first page."""
        return encode_cursor(0)

    def run_page(self, cursor: str, *, dry_run: bool = False) -> BulkReport:
        """Carry out one page."""
        start = max(0, decode_cursor(cursor, int))
        end = start + PAGE_SIZE
        ids = self._ids[start:end]
        failed_count = self._tasks.count_failed_durable(ids)
        warnings = {_FAILED_TERMINATED if self._terminate else _FAILED_CANCELLED: failed_count} if failed_count else {}

        skipped = {} if dry_run else _revoke(self._tasks, ids, terminate=self._terminate)
        following = encode_cursor(end) if end < len(self._ids) else None
        return BulkReport(len(ids) - len(skipped), following, warnings, skipped)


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
        """Carry out one page."""
        until_at, page_cursor = decode_cursor(cursor, tuple[float, str | None])
        # The pages of running tasks are numbered, and would shift as their tasks end, so each is as large as possible.
        page = self._task_list.page("running", self._selection, limit=LISTED_MAX, cursor=page_cursor)
        earlier = [task for task in page.tasks if (created_at(task.id) or task.at or 0) <= until_at]
        ids = [task.id for task in earlier if task.state != REVOKED]
        skipped = {} if dry_run else _revoke(self._tasks, ids, terminate=self._terminate)
        following = None if page.cursor is None else encode_cursor((until_at, page.cursor))
        warnings = {UNREADABLE: page.unreadable} if page.unreadable else {}
        return BulkReport(len(ids) - len(skipped), following, warnings, skipped)


def _revoke(tasks: TaskOperations, ids: Sequence[str], *, terminate: bool) -> dict[str, str]:
    """Revoke tasks, and return those that may not have been terminated, with the reason."""
    if terminate:
        return dict.fromkeys(tasks.terminate(ids), _NOT_TERMINATED)
    tasks.revoke(ids)
    return {}
