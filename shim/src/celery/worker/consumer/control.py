"""The step `Control`, for use in `requires`."""

from celery.worker.consumer import Control

__all__ = ["Control"]
