"""Log formatters."""

from typing import Any

from celeriac.utils.log import ColorFormatter, TaskFormatter
from celery._waiting import missing

__all__ = ["ColorFormatter", "TaskFormatter"]


def __getattr__(name: str) -> Any:
    raise missing(__name__, name)
