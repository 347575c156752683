"""The legacy ``from celery.decorators import task``, for programs without an app object."""

from typing import Any

from celeriac import shared_task as task
from celery._waiting import missing

__all__ = ["task"]


def __getattr__(name: str) -> Any:
    raise missing(__name__, name)
