"""The base class of custom pools that run one task at a time."""

from celeriac.concurrency import SoloPool as TaskPool

__all__ = ["TaskPool"]
