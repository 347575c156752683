"""Application helpers that programs import by name."""

from celeriac import bugreport
from celeriac.cli.find_app import find_app
from celeriac.settings import Settings

__all__ = ["Settings", "bugreport", "find_app"]
