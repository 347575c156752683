"""The `TaskSet` and `subtask` of Celery 2 and 3, implemented with groups."""

from collections.abc import Iterable
from typing import Any

from celeriac import Celeriac, group, subtask
from celeriac import maybe_signature as maybe_subtask
from celery.result import TaskSetResult

__all__ = ["TaskSet", "maybe_subtask", "subtask"]


class TaskSet(list[Any]):
    """A list of signatures that is sent as a group."""

    def __init__(self, tasks: Iterable[Any] | None = None, app: Celeriac | None = None) -> None:
        super().__init__(tasks or ())
        self.app = app

    @property
    def tasks(self) -> list[Any]:
        """The signatures, which are this list itself."""
        return self

    @property
    def total(self) -> int:
        """The number of signatures."""
        return len(self)

    def apply_async(self, taskset_id: str | None = None, **options: Any) -> TaskSetResult:
        """Send the tasks as `group.apply_async` does."""
        sent = group(self, app=self.app).apply_async(task_id=taskset_id, **options)
        return TaskSetResult(sent.id, sent.results, app=self.app)

    def apply(self, taskset_id: str | None = None) -> TaskSetResult:
        """Run the tasks in this process."""
        done = group(self, app=self.app).apply(task_id=taskset_id)
        return TaskSetResult(done.id, done.results, app=self.app)
