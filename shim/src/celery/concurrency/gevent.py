"""The base class of custom pools that run tasks in gevent's greenlets."""

from celeriac.concurrency import GeventPool as TaskPool

__all__ = ["TaskPool"]
