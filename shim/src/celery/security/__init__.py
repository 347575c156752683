"""Signed messages."""

from typing import Any

from celeriac._state import get_current_app
from celeriac.app.base import Celeriac
from celeriac.exceptions import SecurityError

__all__ = ["SecurityError", "setup_security"]


def setup_security(*args: Any, app: Celeriac | None = None, **options: Any) -> None:
    """Call `Celery.setup_security` on `app`, or on the current app."""
    (app or get_current_app()).setup_security(*args, **options)
