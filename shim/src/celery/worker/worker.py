"""The worker object that bootsteps get."""

from celeriac.worker.bootsteps.controller import WorkController

__all__ = ["WorkController"]
