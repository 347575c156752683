"""Application helpers that programs import by name."""

from celeriac import bugreport
from celeriac._settings import Settings
from celeriac.cli.find_app import find_app

__all__ = ["Settings", "bugreport", "find_app"]
