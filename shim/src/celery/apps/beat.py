"""The class of the scheduler that ``app.Beat`` creates."""

from celeriac.beat.program import Beat

__all__ = ["Beat"]
