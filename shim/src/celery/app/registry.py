"""The task registry."""

from celeriac.registry import TaskRegistry

__all__ = ["TaskRegistry"]
