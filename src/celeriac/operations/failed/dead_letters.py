"""The tasks that workers have given up or do not know: `app.operations.dead_letters`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from celeriac.operations.bulk import BulkAction
from celeriac.operations.connections import Connections
from celeriac.operations.failed.actions import DeleteLetters, RetryLetters, Selection
from celeriac.operations.failed.failures import FailureList
from celeriac.operations.failed.selection import DeadLetterFilter, DeadTask, LetterQuery, describe_letter, find_letters
from celeriac.operations.messages import LISTED_MAX, listing_limit
from celeriac.operations.tasks.details import TaskOperations

ALL = DeadLetterFilter()


class DeadLetterOperations:
    """The tasks that workers have given up or do not know. Its actions are those of `app.operations.failures`."""

    def __init__(self, connections: Connections, tasks: TaskOperations) -> None:
        self._connections = connections
        self._tasks = tasks

    def list(self, selection: DeadLetterFilter = ALL, *, limit: int | None = 50) -> Sequence[DeadTask]:
        """List dead letters and parked messages, newest first.

        Args:
            selection: Which ones to list. By default, all.
            limit: The most to list, or None for all, up to a million.

        Raises:
            InvalidArgument: `limit` is not positive, or the filter is invalid.
        """
        return self.search(selection, limit=limit).tasks

    def search(self, selection: DeadLetterFilter = ALL, *, limit: int | None = 50) -> FailureList:
        """Like `list`, with the number of those that the search cannot decide about."""
        query = LetterQuery(self._connections, selection)
        limit = listing_limit(limit)
        is_narrowed = selection != DeadLetterFilter(queue=selection.queue)  # the broker can filter only by queue
        read_max = LISTED_MAX if is_narrowed else limit
        letters = self._connections.admin().dead(selection.queue, read_max)

        found = islice(filter(query.matches, letters), limit)
        tasks = [describe_letter(self._connections.app, letter) for letter in found]
        return FailureList(tasks, next_until=None, unreadable=query.unreadable)

    def find(self, task_id: str) -> DeadTask | None:
        """Return the dead letter of a task, or None if it has none."""
        letters = find_letters(self._connections, [task_id])
        return next((describe_letter(self._connections.app, letter) for letter in letters if not letter.failed), None)

    def retrying(self, selection: Selection) -> BulkAction:
        """Return the action that retries a task id, several ids, or what a filter matches. Raises InvalidArgument."""
        return RetryLetters(self._connections, self._tasks, selection)

    def deleting(self, selection: Selection) -> BulkAction:
        """Return the action that deletes a task id, several ids, or what a filter matches. Raises InvalidArgument."""
        return DeleteLetters(self._connections, self._tasks, selection)

    def revive(self, selection: Selection) -> int:
        """Run `retrying`, and return the number of tasks. An id without a dead letter is not counted."""
        return self.retrying(selection).run().count

    def drop(self, selection: Selection) -> int:
        """Run `deleting`, and return the number of tasks. An id without a dead letter is not counted."""
        return self.deleting(selection).run().count
