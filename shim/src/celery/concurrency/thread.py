"""The base class of custom pools that run tasks on threads."""

from celeriac.concurrency import BasePool as TaskPool

__all__ = ["TaskPool"]
