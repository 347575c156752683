"""The step `Agent`, for use in `requires`."""

from celery.worker.consumer import Agent

__all__ = ["Agent"]
