"""The purge of a queue as a bulk action, so that it is confirmed like any other.

A broker purges a queue as a whole. That is fast and works on a full store, but would also delete the tasks that have
arrived since the plan. If there are any, the planned tasks are therefore deleted one by one instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

from celeriac._core.model.message import Message
from celeriac._features.durable.journals.messages import is_continuation
from celeriac.operations.bulk import PAGE_SIZE, PLANNED_MAX, BulkAction, BulkReport, digest_of, encode_cursor
from celeriac.operations.connections import Connections
from celeriac.operations.subjects import row_of_message
from celeriac.operations.tasks.details import TaskOperations
from celeriac.operations.waiting.actions import BEGUN, Delete, WaitingFilter

_WHOLE_QUEUE = "The queue is purged as a whole, so the tasks that arrive before you confirm are deleted too."


class PurgeQueue(BulkAction):
    """Deletes the ready and delayed messages of a queue, in one page.

    Args:
        connections: The app's servers.
        tasks: Its tasks.
        queue: The name of the queue.
        count_all: Returns the number of those messages, without reading them.
        purge: Deletes them all, and returns their number.
    """

    def __init__(
        self,
        connections: Connections,
        tasks: TaskOperations,
        queue: str,
        count_all: Callable[[], int],
        purge: Callable[[], int],
    ) -> None:
        self._connections = connections
        self._tasks = tasks
        self._queue = queue
        self._count_all = count_all
        self._purge = purge

    def start(self) -> str:
        """Return the cursor of the only page."""
        return encode_cursor(0)

    def run_page(self, cursor: str, *, dry_run: bool = False) -> BulkReport:
        """Carry out the only page."""
        if dry_run:
            return self._plan()

        has_plan = self._bounds.planned is not None
        if has_plan and not all(self._bounds.allows(message.id) for message in self._messages()):
            return Delete(self._connections, self._tasks, self._queue, WaitingFilter()).within(self._bounds).run()
        return BulkReport(self._purge())

    def _plan(self) -> BulkReport:
        messages = [*islice(self._messages(), PLANNED_MAX + 1)]
        rows = [
            row_of_message(self._connections, message, BEGUN if is_continuation(message) else "")
            for message in messages[: self._bounds.rows_max]
        ]
        if self._connections.broker().backlog is not None and len(messages) <= PLANNED_MAX:
            return BulkReport(len(messages), rows=rows, planned=[digest_of(message.id) for message in messages])
        return BulkReport(self._count_all(), rows=rows, notes=[_WHOLE_QUEUE])

    def _messages(self) -> Iterator[Message]:
        """Yield the messages of the queue. There are none if the broker cannot be searched."""
        backlog = self._connections.broker().backlog
        cursor = None
        while backlog is not None:
            page = backlog.scan(self._queue, None, cursor, PAGE_SIZE)
            yield from (view.message for view in page.messages)
            if (cursor := page.cursor) is None:
                return
