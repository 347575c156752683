"""The step `Gossip`, for use in `requires`."""

from celery.worker.consumer import Gossip

__all__ = ["Gossip"]
