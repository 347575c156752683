"""Deprecation warnings for functions and properties."""

from __future__ import annotations

import warnings
from functools import wraps
from typing import Any

from celeriac.exceptions import CDeprecationWarning, CPendingDeprecationWarning


def warn(
    description: str | None = None,
    deprecation: str | None = None,
    removal: str | None = None,
    alternative: str | None = None,
    stacklevel: int = 2,
) -> None:
    """Warn that something is deprecated or, if `deprecation` names a version, that it will be."""
    state = f"will be deprecated in version {deprecation}" if deprecation else "is deprecated"
    text = f"{description} {state}, and will be removed in version {removal}. {alternative or ''}".rstrip()
    warnings.warn(text, CPendingDeprecationWarning if deprecation else CDeprecationWarning, stacklevel=stacklevel)


def Callable(  # noqa: N802 - Celery's name
    deprecation: str | None = None, removal: str | None = None, alternative: str | None = None, description: Any = None
) -> Any:
    """Return a decorator that makes a function call `warn`."""

    def decorate(function: Any) -> Any:
        @wraps(function)
        def deprecated(*args: Any, **kwargs: Any) -> Any:
            warn(description or f"{function.__module__}.{function.__qualname__}", deprecation, removal, alternative, 3)
            return function(*args, **kwargs)

        return deprecated

    return decorate


def Property(*args: Any, **kwargs: Any) -> Any:  # noqa: N802 - Celery's name
    """Return a decorator for a property that warns at each use. It takes the arguments of `Callable`."""
    decorate = Callable(*args, **kwargs)

    class Deprecated(property):
        def setter(self, fset: Any) -> property:
            return super().setter(decorate(fset))

        def deleter(self, fdel: Any) -> property:
            return super().deleter(decorate(fdel))

    return lambda fget: Deprecated(decorate(fget))
