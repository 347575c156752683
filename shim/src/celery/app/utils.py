"""Application helpers that programs import by name."""

import re
from typing import Any

from celeriac import bugreport
from celeriac._core.rules.censor import SECRET_NAME_HOOKS
from celeriac._settings import Settings
from celeriac.app.base import Celeriac
from celeriac.cli.find_app import find_app as _find_app

__all__ = ["Settings", "bugreport", "find_app"]

_USUAL_PATTERN = re.compile("API|TOKEN|KEY|SECRET|PASS|PROFANITIES_LIST|SIGNATURE|DATABASE|BEAT_DBURI", re.IGNORECASE)
HIDDEN_SETTINGS = _USUAL_PATTERN
"""A program may assign another pattern. The settings that it matches are hidden, besides those that Celeriac hides."""


def _is_hidden_by_program(name: str) -> bool:
    return HIDDEN_SETTINGS is not _USUAL_PATTERN and bool(HIDDEN_SETTINGS.search(name))


SECRET_NAME_HOOKS.append(_is_hidden_by_program)


def find_app(app: str) -> Celeriac:
    """Import and return the app that a path names, as the option ``-A`` does."""
    return _find_app(app)


def _unpickle_app_v2(cls: Any, kwargs: dict[str, Any]) -> Any:
    """Return the app for a pickle that Celery has written, which names this function."""
    return cls(**kwargs, set_as_current=False)
