"""The step `Tasks`, for use in `requires`."""

from celery.worker.consumer import Tasks

__all__ = ["Tasks"]
