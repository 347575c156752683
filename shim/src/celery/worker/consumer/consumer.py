"""The consumer object that bootsteps get."""

from celeriac.worker.bootsteps.controller import WorkerConsumer as Consumer

__all__ = ["Consumer"]
