"""Small object utilities."""

from types import SimpleNamespace as Bunch

from kombu.utils.objects import cached_property

__all__ = ["Bunch", "cached_property"]
