"""The handling of mistakes that Celeriac refuses and Celery lets pass, such as a misspelled option, and of
options that have no effect.
"""

from __future__ import annotations

import sys
import warnings

from celeriac.model.errors import CeleriacWarning, NoEffectWarning

_LIBRARY = frozenset({"celeriac", "celery", "collections"})
"""The packages between the application and a warning. `conf.update` is a method of `collections.abc`."""
_REPORTED_MAX = 1000
_reported: set[str] | None = None
"""The warnings that were issued, or None while mistakes are refused."""


def tolerate_mistakes() -> None:
    """Make `refuse_or_warn` warn in this process. The ``celery`` compatibility package calls this."""
    global _reported
    _reported = set()


def refuse_or_warn(error: Exception, consequence: str) -> None:
    """Raise `error` or, if mistakes are tolerated, warn once of it and of what the caller does instead."""
    if _reported is None:
        raise error
    text = f"{error} ({consequence})"
    if text not in _reported and len(_reported) < _REPORTED_MAX:
        _reported.add(text)
        warnings.warn(text, CeleriacWarning, stacklevel=2)


def warn_no_effect(text: str) -> None:
    """Issue a NoEffectWarning for the nearest line of the application, so that Python shows it once for that line."""
    level = 1
    frame = sys._getframe()  # noqa: SLF001 - `inspect` is slow to import
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARY:
        frame = frame.f_back
        level += 1
    warnings.warn(text, NoEffectWarning, stacklevel=level)
