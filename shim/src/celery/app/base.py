"""The application class."""

from celeriac import Celery

__all__ = ["Celery"]
