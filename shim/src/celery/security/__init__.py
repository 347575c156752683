"""Signed messages."""

from typing import Any

from celeriac._state import get_current_app
from celeriac.exceptions import SecurityError
from celery._waiting import missing

__all__ = ["SecurityError", "setup_security"]


def setup_security(*args: Any, app: Any = None, **options: Any) -> None:
    """Call `Celery.setup_security` on `app`, or on the current app."""
    (app or get_current_app()).setup_security(*args, **options)


def __getattr__(name: str) -> Any:
    raise missing(__name__, name)
