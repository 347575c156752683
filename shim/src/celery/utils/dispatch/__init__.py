"""The class of all signals."""

from celeriac.signals import Signal

__all__ = ["Signal"]
