"""Result backend classes by name, and the table in which programs give names to their own."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from celeriac._state import get_current_app
from celeriac.adapters.registry import BACKEND_ALIASES
from celeriac.adapters.table import BACKENDS
from celeriac.exceptions import ImproperlyConfigured
from celery.utils.imports import load_extension_class_names, symbol_by_name

__all__ = ["BACKEND_ALIASES", "by_name", "by_url"]

_CLASSES = {
    **dict.fromkeys(("redis", "rediss"), "celery.backends.redis:RedisBackend"),
    **dict.fromkeys(("db", "database"), "celery.backends.database:DatabaseBackend"),
    "disabled": "celery.backends.base:DisabledBackend",
}


def by_name(backend: Any = None, loader: Any = None, extension_namespace: str = "celery.result_backends") -> Any:
    """Return the result backend class for an alias or a dotted name.

    Raises:
        ImproperlyConfigured: The name is that of a module, or of a result store that has no class with Celery's API.
    """
    overrides = loader.override_backends if loader else get_current_app().conf["override_backends"]
    aliases = {
        **_CLASSES,
        **dict(load_extension_class_names(extension_namespace)),
        **BACKEND_ALIASES,
        **(overrides or {}),
    }

    if backend not in aliases and any(backend in row.schemes for row in BACKENDS):
        raise ImproperlyConfigured(
            f"the result store {backend!r} has no class of its own; use Celery(backend=URL).backend"
        )

    found = symbol_by_name(backend or "disabled", aliases)
    if isinstance(found, ModuleType):
        raise ImproperlyConfigured(f"the result backend {backend!r} is a module; name a class, as module:Class")
    return found


def by_url(backend: Any = None, loader: Any = None) -> tuple[Any, str | None]:
    """Return the class for a URL or a name, and the URL to give it. ``db+sqlite://`` gives ``sqlite://``."""
    if not isinstance(backend, str) or "://" not in backend:
        return by_name(backend, loader), None
    name, plus, _ = backend.partition("://")[0].partition("+")
    return by_name(name, loader), backend.removeprefix(name + plus) if plus else backend
