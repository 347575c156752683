"""The application class and access to the current app."""

from celeriac import bugreport, current_app, shared_task
from celeriac._state import get_current_app
from celery.app.base import Celery

default_app = current_app


def app_or_default(app: Celery | None = None) -> Celery:
    """Return `app`, or the current app if it is None."""
    return get_current_app() if app is None else app


__all__ = ["Celery", "app_or_default", "bugreport", "current_app", "default_app", "shared_task"]
