"""The retry of a failed durable task from a step: `app.operations.durable`."""

from __future__ import annotations

from celeriac.operations.bulk import BulkAction, BulkReport
from celeriac.operations.connections import Connections
from celeriac.operations.failed.retry_from_step import RetryFromStep
from celeriac.operations.tasks.details import TaskOperations


class DurableOperations:
    """Durable tasks. `workflows.list` lists them, `tasks.journal` returns the steps of one, and `tasks.notify` sends it an event."""

    def __init__(self, connections: Connections, tasks: TaskOperations) -> None:
        self._connections = connections
        self._tasks = tasks

    def retrying(self, task_id: str, *, from_step: str) -> BulkAction:
        """Return the action that makes a failed task forget a step and the later ones, and retries it.

        The warnings of its preview name the steps that will run again, and the events that must be sent again.
        `durable.key` returns the same keys as before. The undos of forgotten blocks stay owed. The failed durable
        members of a forgotten call are cancelled if they owe undos, which run before any new work.

        Args:
            task_id: The task's id.
            from_step: The name of a step, or ``NAME#2`` for the second use of that name.

        Raises:
            InvalidArgument: From the action, if the task is not durable, has not failed, or has no such step,
                or if the retry would go back past an undo.
            JournalLost: From the action, if the recorded steps cannot be read.
        """
        return RetryFromStep(self._connections, self._tasks, task_id, from_step)

    def retry(self, task_id: str, *, from_step: str) -> BulkReport:
        """Run `retrying` without a preview."""
        return self.retrying(task_id, from_step=from_step).run()
