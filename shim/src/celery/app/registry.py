"""The task registry."""

from importlib import import_module
from typing import Any

from celeriac._core.model.errors import InvalidTaskError
from celeriac._state import task_named
from celeriac.app import registry

__all__ = ["TaskRegistry"]


class TaskRegistry(registry.TaskRegistry):
    """The tasks of an app by name. A task that is added directly is bound when it is first used."""

    def register(self, task: Any) -> None:
        """Add a task, or an instance of a task class, under its name."""
        if task.name is None:
            raise InvalidTaskError(f"{task!r} cannot be registered without a name; set its attribute `name`")
        super().register(task() if isinstance(task, type) else task)

    def filter_types(self, type: str) -> dict[str, Any]:  # noqa: A002 - Celery's name
        """Return the tasks whose attribute ``type`` has this value. It defaults to ``"regular"``."""
        return {name: task for name, task in self.items() if getattr(task, "type", "regular") == type}


def _unpickle_task_v2(name: str, module: str | None = None) -> Any:
    """Return the task for a pickle that Celery has written, which names this function."""
    if module:
        import_module(module)
    return task_named(name)
