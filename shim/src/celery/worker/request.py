"""The base class for a task's `Request`."""

from celeriac.worker.request import Request

__all__ = ["Request"]
