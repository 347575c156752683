"""The task class and the request context of a running task."""

from celeriac import Task
from celeriac._core.model.runs.context import Context

__all__ = ["Context", "Task"]
