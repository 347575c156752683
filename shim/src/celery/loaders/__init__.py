"""Loaders, which read an app's default configuration and import its task modules."""

from typing import Any

from celeriac._settings.sources import resolve

__all__ = ["get_loader_cls"]

LOADER_ALIASES = {"app": "celery.loaders.app:AppLoader", "default": "celery.loaders.default:Loader"}


def get_loader_cls(loader: Any) -> Any:
    """Return the class for an alias or a dotted name. A class is returned unchanged."""
    return resolve(LOADER_ALIASES.get(loader, loader))
