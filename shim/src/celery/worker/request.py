"""The base class for a task's `Request`."""

from celeriac.worker.request import Request
from celery.worker.strategy import default as create_request_cls  # only a strategy calls it

__all__ = ["Request", "create_request_cls"]
