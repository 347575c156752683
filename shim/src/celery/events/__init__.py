"""Sending and receiving worker and task events."""

from __future__ import annotations

from typing import Any

from celeriac.events.dispatcher import Dispatcher
from celeriac.events.receiver import Receiver
from celery._submodules import submodule
from celery.app import app_or_default
from celery.events.event import Event, group_from

__all__ = ["Event", "EventDispatcher", "EventReceiver", "group_from"]


class EventReceiver(Receiver):
    """The equivalent of ``app.events.Receiver`` that takes the app as an argument."""

    def __init__(
        self,
        channel: Any,
        handlers: Any = None,
        routing_key: str = "#",
        node_id: str | None = None,
        app: Any = None,
        queue_prefix: str | None = None,
        accept: Any = None,
    ) -> None:
        events = app_or_default(app).events
        super().__init__(channel, handlers, routing_key, node_id, events, queue_prefix, accept)


class EventDispatcher(Dispatcher):
    """The equivalent of ``app.events.Dispatcher`` that takes the app as an argument."""

    def __init__(
        self, connection: Any = None, hostname: str | None = None, enabled: bool = True, app: Any = None, **options: Any
    ) -> None:
        for name in ("channel", "serializer", "delivery_mode"):
            options.pop(name, None)
        self.connection = connection
        super().__init__(app_or_default(app).events, hostname, enabled=enabled, **options)


def __getattr__(name: str) -> Any:
    return submodule(__name__, name)
