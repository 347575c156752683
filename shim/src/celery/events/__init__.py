"""Sending and receiving worker and task events."""

from __future__ import annotations

import os
from typing import Any

from celeriac.app.base import Celeriac
from celeriac.events.dispatcher import Dispatcher
from celeriac.events.receiver import Receiver
from celery.app import app_or_default
from celery.events.event import Event, event_exchange, get_exchange, group_from

__all__ = ["Event", "EventDispatcher", "EventReceiver", "event_exchange", "get_exchange", "group_from"]


class EventReceiver(Receiver):
    """The equivalent of ``app.events.Receiver`` that takes the app as an argument."""

    def __init__(
        self,
        channel: Any,
        handlers: Any = None,
        routing_key: str = "#",
        node_id: str | None = None,
        app: Celeriac | None = None,
        queue_prefix: str | None = None,
        accept: Any = None,
        **_queue_options: Any,
    ) -> None:
        app = app_or_default(app or self.app)
        super().__init__(channel, handlers, routing_key, node_id, app.events.through(channel), queue_prefix, accept)
        self.app, self.connection, self.queue_prefix = app, channel, queue_prefix or app.conf["event_queue_prefix"]
        self.clock, self.adjust_clock, self.forward_clock = app.clock, app.clock.adjust, app.clock.forward


class EventDispatcher(Dispatcher):
    """The equivalent of ``app.events.Dispatcher`` that takes the app as an argument."""

    def __init__(
        self,
        connection: Any = None,
        hostname: str | None = None,
        enabled: bool = True,
        app: Celeriac | None = None,
        **options: Any,
    ) -> None:
        channel = options.pop("channel", None)
        for name in ("serializer", "delivery_mode"):
            options.pop(name, None)
        self.app, self.connection = app_or_default(app), connection
        super().__init__(self.app.events.through(connection or channel), hostname, enabled=enabled, **options)
        self.pid, self.serializer, self.headers = os.getpid(), "json", {"hostname": self.hostname}
