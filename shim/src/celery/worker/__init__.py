"""The parts of a worker that applications extend."""

from celeriac.worker.bootsteps.controller import WorkController

__all__ = ["WorkController"]
