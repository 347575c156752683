"""The step `Events`, for use in `requires`."""

from celery.worker.consumer import Events

__all__ = ["Events"]
