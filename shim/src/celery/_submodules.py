"""Lazy import of submodules, so that ``celery.app.task`` works without ``import celery.app.task``."""

from __future__ import annotations

import importlib
from types import ModuleType


def submodule(package: str, name: str) -> ModuleType:
    """Import and return the submodule `name` of `package`.

    Raises:
        AttributeError: There is no such submodule.
        ImportError: The submodule is a part of Celery that is not supported.
    """
    module = f"{package}.{name}"
    if not name.startswith("__"):
        try:
            return importlib.import_module(module)
        except ModuleNotFoundError as exc:
            if exc.name != module:
                raise
    raise AttributeError(f"module {package!r} has no attribute {name!r}")
