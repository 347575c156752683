"""The parts of a worker that applications extend."""

from typing import Any

from celeriac.worker.steps.controller import WorkController
from celery._submodules import submodule

__all__ = ["WorkController"]


def __getattr__(name: str) -> Any:
    return submodule(__name__, name)
