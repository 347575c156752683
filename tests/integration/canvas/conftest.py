"""The fixtures of the tests of workflows."""

from support.workflows import flows, folder, start

__all__ = ["flows", "folder", "start"]
