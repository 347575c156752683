"""The base class of custom pools that run tasks in eventlet's greenlets."""

from celeriac.concurrency import EventletPool as TaskPool

__all__ = ["TaskPool"]
