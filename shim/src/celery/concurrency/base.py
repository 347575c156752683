"""The base class of custom pools."""

from celeriac.concurrency import BasePool, apply_target

__all__ = ["BasePool", "apply_target"]
