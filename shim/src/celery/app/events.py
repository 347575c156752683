"""The class behind ``app.events``."""

from celeriac.eventing import Events

__all__ = ["Events"]
