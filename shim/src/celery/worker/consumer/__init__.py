"""The consumer object that bootsteps get, and Celery's consumer steps for use in `requires`."""

from celeriac.bootsteps import Step
from celeriac.worker.bootsteps.controller import WorkerConsumer as Consumer

__all__ = ["Agent", "Connection", "Consumer", "Control", "Events", "Gossip", "Heart", "Mingle", "Tasks"]


class Agent(Step):
    """Stands for a built-in part of the worker."""


class Connection(Step):
    """Stands for a built-in part of the worker."""


class Control(Step):
    """Stands for a built-in part of the worker."""


class Events(Step):
    """Stands for a built-in part of the worker."""


class Gossip(Step):
    """Stands for a built-in part of the worker."""


class Heart(Step):
    """Stands for a built-in part of the worker."""


class Mingle(Step):
    """Stands for a built-in part of the worker."""


class Tasks(Step):
    """Stands for a built-in part of the worker."""
