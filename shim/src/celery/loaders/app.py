"""The loader of an app that a program creates."""

from celery.loaders.base import BaseLoader

__all__ = ["AppLoader"]


class AppLoader(BaseLoader):
    """The default of ``Celery(loader=...)``."""
