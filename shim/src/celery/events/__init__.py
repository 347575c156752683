"""Sending and receiving worker and task events."""

from __future__ import annotations

import os
from typing import Any

from celeriac._core.model.advice.tolerance import warn_no_effect
from celeriac._settings.addresses import broker_address
from celeriac.adapters.table import broker_row
from celeriac.app.base import Celeriac
from celeriac.events.dispatcher import BUFFER_LIMIT, Dispatcher
from celeriac.events.receiver import Receiver
from celery._attributes import refuse_arguments
from celery.app import app_or_default
from celery.events.event import Event, event_exchange, get_exchange, group_from

__all__ = ["Event", "EventDispatcher", "EventReceiver", "event_exchange", "get_exchange", "group_from"]

_CLIENT_CLOCK_SKEW = -1
"""Celery's default for the parameter of that name."""


def _require_usual_queue(conf: Any, ttl_s: Any, expires_s: Any, is_exclusive: Any, is_durable: Any) -> None:
    """Raise ValueError if a receiver's arguments describe another queue than the one that every receiver gets."""
    for name, seconds in ("queue_ttl", ttl_s), ("queue_expires", expires_s):
        if seconds != conf[f"event_{name}"]:
            refuse_arguments("Receiver", f"set event_{name}, which applies to all receivers", **{name: seconds})

    refuse_arguments(
        "Receiver",
        "leave it out, because each receiver has a temporary queue of its own",
        queue_exclusive=None if is_exclusive else is_exclusive,
        queue_durable=is_durable or None,
    )


class EventReceiver(Receiver):
    """The base class of ``app.events.Receiver``. It takes the app as an argument.

    Raises:
        ValueError: On RabbitMQ, the queue is to be shared or durable, or to have other lifetimes than the settings give.
    """

    def __init__(
        self,
        channel: Any = None,
        handlers: Any = None,
        routing_key: str = "#",
        node_id: str | None = None,
        app: Celeriac | None = None,
        queue_prefix: str | None = None,
        accept: Any = None,
        queue_ttl: float | None = None,
        queue_expires: float | None = None,
        queue_exclusive: bool | None = None,
        queue_durable: bool | None = None,
    ) -> None:
        app = app_or_default(app or self.app)
        if broker_row(broker_address(app.conf).url).name == "amqp":  # on other brokers, events do not wait in a queue
            _require_usual_queue(app.conf, queue_ttl, queue_expires, queue_exclusive, queue_durable)

        super().__init__(channel, handlers, routing_key, node_id, app.events.through(channel), queue_prefix, accept)
        self.app, self.connection, self.queue_prefix = app, channel, queue_prefix or app.conf["event_queue_prefix"]
        self.clock, self.adjust_clock, self.forward_clock = app.clock, app.clock.adjust, app.clock.forward

    def event_from_message(
        self,
        body: Any,
        localize: bool = True,
        now: Any = None,
        tzfields: Any = None,
        adjust_timestamp: Any = None,
        CLIENT_CLOCK_SKEW: int = _CLIENT_CLOCK_SKEW,  # noqa: N803 - Celery's name
    ) -> tuple[str, Any]:
        """Return the type and the event, as Celeriac's method does. `now` returns the time at which it was received.

        Raises:
            ValueError: An argument asks for another timestamp or clock value.
        """
        refuse_arguments(
            "event_from_message",
            "change the event that the method returns",
            tzfields=tzfields,
            adjust_timestamp=adjust_timestamp,
            CLIENT_CLOCK_SKEW=None if CLIENT_CLOCK_SKEW == _CLIENT_CLOCK_SKEW else CLIENT_CLOCK_SKEW,
        )
        return super().event_from_message(body, localize, now() if callable(now) else now)


class EventDispatcher(Dispatcher):
    """The base class of ``app.events.Dispatcher``. It takes the app as an argument."""

    app: Any = None

    def __init__(
        self,
        connection: Any = None,
        hostname: str | None = None,
        enabled: bool = True,
        channel: Any = None,
        buffer_while_offline: bool = True,
        app: Celeriac | None = None,
        serializer: str | None = None,
        groups: Any = None,
        delivery_mode: int = 1,
        buffer_group: Any = None,
        buffer_limit: int = BUFFER_LIMIT,
        on_send_buffered: Any = None,
    ) -> None:
        if serializer not in {None, "json"} or delivery_mode != 1:
            warn_no_effect("Dispatcher: serializer and delivery_mode have no effect, because events are transient JSON")

        self.app, self.connection = app_or_default(app or self.app), connection
        super().__init__(
            self.app.events.through(connection or channel),
            hostname,
            enabled=enabled,
            buffer_while_offline=buffer_while_offline,
            groups=groups,
            buffer_group=buffer_group,
            buffer_limit=buffer_limit,
        )
        self.on_send_buffered = on_send_buffered
        self.pid, self.serializer, self.headers = os.getpid(), "json", {"hostname": self.hostname}

    def publish(
        self,
        type: str,  # noqa: A002 - Celery's name
        fields: dict[str, Any],
        producer: Any = None,
        blind: bool = False,
        Event: Any = Event,  # noqa: N803 - Celery's name
    ) -> None:
        """Send the event that ``Event(type, **fields)`` returns. The sender's own fields are added to those given."""
        event = self._event(type, fields, blind=blind)
        self._publish_events(Event(event.pop("type"), **event))
