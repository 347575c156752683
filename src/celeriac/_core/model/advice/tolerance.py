"""The switches that make a process follow Celery, and the handling of mistakes and of options without effect.

Any library may import the compatibility package, as django-celery-results does. That must not change what an app of
the class `Celeriac` does. So there are three questions:

- Is a mistake only warned of, such as a misspelled option? `is_tolerant` holds for the whole process once the package
  is imported, because the library's own tasks and schedules are written for Celery.
- How is a task called, run or revoked? Its app decides (`AppInternals.follows_celery`).
- Which rule applies where no app is at hand, as in building a canvas? `follows_celery` answers for all apps of the process.
"""

from __future__ import annotations

import sys
import warnings
from typing import Any, Protocol

from celeriac._core.model.errors import CeleriacWarning, NoEffectWarning

_LIBRARY = frozenset({"celeriac", "celery", "collections"})
"""The packages between the application and a warning. `conf.update` is a method of `collections.abc`."""
_REPORTED_MAX = 1000
_reported: set[str] = set()
"""The warnings that were issued."""


class Converter(Protocol):
    """Converts the forms of values that only Celery accepts. Any other value is returned unchanged."""

    warnings: dict[str, str]
    """The text of each warning about a value, and the name of its setting or option."""

    def convert_setting(self, name: str, value: Any) -> Any:
        """Return the value to use for a known setting."""
        ...

    def convert_option(self, name: str, value: Any) -> Any:
        """Return the value to use for an option of a call. None means that it is not given."""
        ...


_converter: Converter | None = None
_has_only_native_apps = False


def follow_celery(converter: Converter) -> None:
    """Make this process accept what Celery accepts. The ``celery`` compatibility package calls this."""
    global _converter
    _converter = converter


def get_converter() -> Converter | None:
    """Return the converter of values, or None while mistakes are refused."""
    return _converter


def is_tolerant() -> bool:
    """Return whether the compatibility package has been imported."""
    return _converter is not None


def note_apps(*, are_all_native: bool) -> None:
    """Note whether the program has created apps, and none of them with the compatibility package's class."""
    global _has_only_native_apps
    _has_only_native_apps = are_all_native


def follows_celery() -> bool:
    """Return whether the compatibility package has been imported, unless the program has only native apps."""
    return _converter is not None and not _has_only_native_apps


def convert_or_raise(name: str, value: Any, error: Exception) -> Any:
    """Return what to use in place of the invalid value of an option, or raise `error` if there is nothing."""
    converted = value if _converter is None else _converter.convert_option(name, value)
    if converted is value:
        raise error
    return converted


def refuse_or_warn(error: Exception, consequence: str) -> None:
    """Raise `error` or, if mistakes are tolerated, warn once of it and of what the caller does instead."""
    if _converter is None:
        raise error
    text = f"{error} ({consequence})"
    if text not in _reported and len(_reported) < _REPORTED_MAX:
        _reported.add(text)
        warnings.warn(text, CeleriacWarning, stacklevel=2)


def warn_no_effect(text: str) -> None:
    """Issue a NoEffectWarning with `warn_in_application`."""
    warn_in_application(text, NoEffectWarning)


def warn_in_application(text: str, category: type[CeleriacWarning] = CeleriacWarning) -> None:
    """Issue a warning for the nearest line of the application, so that Python shows it once for that line."""
    level = 1
    frame = sys._getframe()  # noqa: SLF001 - `inspect` is slow to import
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARY:
        frame = frame.f_back
        level += 1
    warnings.warn(text, category, stacklevel=level)
