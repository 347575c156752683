"""The task registry."""

from celeriac.app.registry import TaskRegistry

__all__ = ["TaskRegistry"]
