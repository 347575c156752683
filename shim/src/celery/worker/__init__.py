"""The parts of a worker that applications extend."""

from celeriac.worker.steps.controller import WorkController

__all__ = ["WorkController"]
