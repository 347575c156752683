"""Application helpers that programs import by name."""

from typing import Any

from celeriac import bugreport
from celeriac._settings import Settings
from celeriac.app.base import Celeriac
from celeriac.cli.find_app import find_app as _find_app

__all__ = ["Settings", "bugreport", "find_app"]


def find_app(app: str) -> Celeriac:
    """Import and return the app that a path names, as the option ``-A`` does."""
    return _find_app(app)


def _unpickle_app_v2(cls: Any, kwargs: dict[str, Any]) -> Any:
    """Return the app for a pickle that Celery has written, which names this function."""
    return cls(**kwargs, set_as_current=False)
