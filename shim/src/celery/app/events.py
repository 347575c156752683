"""The class behind ``app.events``."""

from typing import Any

from celeriac.app import events
from celeriac.app.base import Celeriac
from celery.events.state import State

__all__ = ["Events"]


class Events(events.Events):
    """The event interface of an app."""

    State: Any = State

    def __init__(self, app: Celeriac) -> None:
        super().__init__(app)
        self.app = app
