"""The class behind ``app.events``."""

from celeriac.app.events import Events

__all__ = ["Events"]
