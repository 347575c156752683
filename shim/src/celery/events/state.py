"""The cluster state built from events."""

from celeriac.app.events import State, Task, Worker

__all__ = ["State", "Task", "Worker"]
