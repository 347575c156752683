"""The consumer object that bootsteps get."""

from celeriac.worker.steps.controller import WorkerConsumer as Consumer

__all__ = ["Consumer"]
