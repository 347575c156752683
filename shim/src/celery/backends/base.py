"""The names that programs import to inspect result backends."""

from typing import Any

from celeriac.result.backend import DisabledBackend
from celery._waiting import missing

__all__ = ["DisabledBackend"]


def __getattr__(name: str) -> Any:
    raise missing(__name__, name)
