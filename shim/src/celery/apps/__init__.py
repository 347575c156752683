"""The worker and the scheduler as programs."""

from typing import Any

from celery._submodules import submodule


def __getattr__(name: str) -> Any:
    return submodule(__name__, name)
