"""The legacy ``from celery.decorators import task``, for programs without an app object."""

from celeriac import shared_task as task
from celery.task._periodic import periodic_task

__all__ = ["periodic_task", "task"]
