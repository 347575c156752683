"""The table in which programs give names to their own result backends."""

from celeriac.adapters.registry import BACKEND_ALIASES

__all__ = ["BACKEND_ALIASES"]
