"""The loader of the app that is used if a program creates none."""

from typing import Any

from celeriac.app.loader import read_default_module
from celery.loaders.base import BaseLoader
from celery.utils.collections import DictAttribute

__all__ = ["DEFAULT_CONFIG_MODULE", "Loader"]

DEFAULT_CONFIG_MODULE = "celeryconfig"


class Loader(BaseLoader):
    """A loader that falls back on the module ``celeryconfig``."""

    def read_configuration(self, *args: Any, **options: Any) -> Any:
        """Return the module that ``CELERY_CONFIG_MODULE`` names, else the settings in ``celeryconfig``, if any."""
        return super().read_configuration() or read_default_module()

    def setup_settings(self, settingsdict: Any) -> DictAttribute:
        """Return an object's attributes as a mapping."""
        return DictAttribute(settingsdict)
