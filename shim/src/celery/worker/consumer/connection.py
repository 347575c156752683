"""The step `Connection`, for use in `requires`."""

from celery.worker.consumer import Connection

__all__ = ["Connection"]
