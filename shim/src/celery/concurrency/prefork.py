"""The base class of custom pools with one process per task."""

from celeriac.concurrency import PreforkPool as TaskPool

__all__ = ["TaskPool"]
