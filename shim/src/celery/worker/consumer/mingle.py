"""The step `Mingle`, for use in `requires`."""

from celery.worker.consumer import Mingle

__all__ = ["Mingle"]
