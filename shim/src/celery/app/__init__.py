"""The application class and access to the current app."""

from celeriac import bugreport, current_app, shared_task
from celery._state import app_or_default
from celery.app.base import Celery

default_app = current_app

__all__ = ["Celery", "app_or_default", "bugreport", "current_app", "default_app", "shared_task"]
