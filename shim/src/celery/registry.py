"""The legacy ``from celery.registry import tasks``: a proxy for the current app's task registry."""

from celeriac._state import get_current_app
from celery.local import Proxy

tasks = Proxy(lambda: get_current_app().tasks)

__all__ = ["tasks"]
