"""Revoking the running tasks that match a filter. `revoking.py` has the cases of its report."""

from __future__ import annotations

import time

from msgspec.structs import replace

from celeriac._core.model.ids import created_at
from celeriac.operations.bulk import (
    BulkAction,
    BulkReport,
    PlanRow,
    decode_cursor,
    digest_of,
    encode_cursor,
)
from celeriac.operations.messages import LISTED_MAX
from celeriac.operations.subjects import shortened
from celeriac.operations.tasks.details import TaskOperations
from celeriac.operations.tasks.listing import TaskFilter, TaskList
from celeriac.operations.tasks.revoking import revoke_page, with_review
from celeriac.operations.waiting.selection import UNREADABLE


class RevokeMatching(BulkAction):
    """Revokes the running tasks that match a filter. With `terminate`, it also stops them.

    Without `terminate`, its plan is for `cancelling_planned`. A termination is meant for a run, so it searches again.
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
        listed = {task.id: task for task in earlier if task.id not in self._bounds.unchecked}

        review = self._tasks.review_revocation(
            [*listed], terminate=self._terminate, search=self._selection.search or ""
        )
        selected_ids = [row.id for row in review.rows if self._bounds.allows(row.id)]
        report = with_review(revoke_page(self._tasks, selected_ids, terminate=self._terminate, dry_run=dry_run), review)

        def with_call(row: PlanRow) -> PlanRow:
            """Name a row by what the worker says, because not every broker shows the messages of running tasks."""
            task = listed[row.id]
            arguments = self._tasks.named_arguments(task.name, task.args, task.kwargs)
            return replace(row, name=task.name, arguments=shortened(arguments))

        warnings = {UNREADABLE: page.unreadable} if page.unreadable else {}
        shown = self._bounds.trim(report)
        return replace(
            report,
            cursor=None if page.cursor is None else encode_cursor((began_at, page.cursor)),
            warnings={**report.warnings, **warnings},
            rows=[*map(with_call, shown.rows)],
            left_out_rows=[*map(with_call, shown.left_out_rows)],
            planned=[digest_of(row.id) if self._terminate else row.id for row in report.rows],
        )
