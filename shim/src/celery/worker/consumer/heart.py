"""The step `Heart`, for use in `requires`."""

from celery.worker.consumer import Heart

__all__ = ["Heart"]
