"""A `repr` with a length limit."""

from celeriac.wire.saferepr import saferepr

__all__ = ["saferepr"]
