"""The cluster state built from events."""

from celeriac.eventing import State, Task, Worker

__all__ = ["State", "Task", "Worker"]
