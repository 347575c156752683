"""Application helpers that programs import by name."""

from typing import Any

from celeriac import bugreport
from celeriac._settings import Settings
from celeriac.cli.find_app import find_app

__all__ = ["Settings", "bugreport", "find_app"]


def _unpickle_app_v2(cls: Any, options: dict[str, Any]) -> Any:
    """Return the app for a pickle that Celery has written, which names this function."""
    return cls(**options, set_as_current=False)
