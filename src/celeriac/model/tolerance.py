"""The handling of mistakes that Celeriac refuses and Celery lets pass, such as a misspelled option."""

from __future__ import annotations

import warnings

from celeriac.model.errors import CeleriacWarning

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
