"""The registry of an app's tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celeriac._core.model.errors import NotRegistered
from celeriac._state import without_proxy

if TYPE_CHECKING:
    from celeriac.app.task import Task


class TaskRegistry(dict[str, "Task[Any, Any]"]):
    """A mapping of task names to tasks. Looking up a missing name raises NotRegistered."""

    NotRegistered = NotRegistered

    def __missing__(self, name: str) -> Task[Any, Any]:
        raise NotRegistered(name)

    def __setitem__(self, name: str, task: Task[Any, Any]) -> None:
        # A worker runs what it finds here, and a task finds its request by its own identity.
        super().__setitem__(name, without_proxy(task))

    def update(self, *args: Any, **tasks: Any) -> None:
        """Add tasks by name, as `dict.update` does."""
        for name, task in dict(*args, **tasks).items():
            self[name] = task

    def setdefault(self, name: str, task: Task[Any, Any], /) -> Task[Any, Any]:
        """Add a task unless its name is taken, and return the task that has the name."""
        if name not in self:
            self[name] = task
        return self[name]

    def register(self, task: Task[Any, Any]) -> None:
        """Add a task under its name."""
        self[task.name] = task

    def unregister(self, name: str | Task[Any, Any]) -> None:
        """Remove a task, given by name or as the task object.

        Raises:
            NotRegistered: The task is not registered.
        """
        key = name if isinstance(name, str) else name.name
        try:
            del self[key]
        except KeyError:
            raise NotRegistered(key) from None

    def regular(self) -> dict[str, Task[Any, Any]]:
        """Return all non-periodic tasks, which is all tasks."""
        return dict(self)

    def periodic(self) -> dict[str, Task[Any, Any]]:
        """Return an empty dict. There are no periodic task classes; schedules belong to the app."""
        return {}
