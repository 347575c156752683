"""The worker object that bootsteps get."""

from celeriac.worker.steps.controller import WorkController

__all__ = ["WorkController"]
