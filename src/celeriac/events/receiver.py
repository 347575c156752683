"""Receiving of events. `Receiver` calls a handler for each one."""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, Protocol

from celeriac._core.model.errors import CeleriacError, DecodeError
from celeriac._core.model.ids import random_id
from celeriac._core.model.ports import Subscription
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.wire.bindings import matches_topic
from celeriac.events.messages import EVERYTHING, Event, EventApp, decode_events, routing_key_of, topics_for

log = logging.getLogger("celeriac.events")

Handler = Callable[[Event], object]

_POLL_S = 1.0
"""The interval at which `should_stop` is checked."""
_PAUSE_FIRST_S = 0.1
_PAUSE_MAX_S = 5.0


class ReceiverApp(EventApp, Protocol):
    """The parts of an app that a `Receiver` needs."""

    @property
    def accept(self) -> Collection[str]:
        """The accepted content types."""
        ...

    def ask_for_heartbeats(self) -> None:
        """Ask all workers to send a heartbeat now. Raises `BrokerUnavailable` if the broker cannot be reached."""
        ...


class Receiver:
    """A consumer of events that calls the handler for each event's type, or else the handler for ``*``.

    Args:
        channel: The connection to the broker whose events `app.events.Receiver` receives. Defaults to the app's.
        handlers: A mapping from event type to a function that takes the event.
        routing_key: The events to receive, such as ``#`` for all or ``task.#`` for task events.
        node_id: The id of this receiver. Random by default.
        app: The app whose bus is used. `app.events.Receiver` sets it.
        queue_prefix: Accepted for compatibility with Celery and ignored.
        accept: The accepted content types. Defaults to the `accept_content` setting.
    """

    app: ReceiverApp | None = None

    def __init__(
        self,
        channel: Any = None,
        handlers: Mapping[str, Handler] | None = None,
        routing_key: str = EVERYTHING,
        node_id: str | None = None,
        app: ReceiverApp | None = None,
        queue_prefix: str | None = None,
        accept: Collection[str] | None = None,
    ) -> None:
        self.channel = channel
        self.handlers: dict[str, Handler] = dict(handlers or {})
        self.routing_key = routing_key
        self.node_id = node_id or random_id()

        app = app or self.app
        if app is None:
            raise TypeError("Receiver() needs an app: use app.events.Receiver(...)")
        self._app = app
        self.accept = app.accept if accept is None else {*accept}

        self.should_stop = False
        """Set this from any thread to end `capture` within a second. `stop` ends it immediately."""
        self.connection_errors: tuple[type[BaseException], ...] = (CeleriacError, OSError)
        self._subscription: Subscription | None = None

    @property
    def is_listening(self) -> bool:
        """Whether the receiver is subscribed, so that it misses no events."""
        return self._subscription is not None

    # capturing

    def capture(self, limit: int | None = None, timeout: float | None = None, wakeup: bool = True) -> None:
        """Handle events as they arrive, reconnecting after broker errors. Exceptions from handlers propagate.

        Args:
            limit: The number of events after which to return, or None for no limit.
            timeout: The number of seconds without an event after which to give up, or None to wait forever.
            wakeup: First ask all workers to send a heartbeat.

        Raises:
            TimeoutError: No event arrived for `timeout` seconds.
        """
        for _ in self.itercapture(limit, timeout, wakeup):
            pass

    def itercapture(
        self, limit: int | None = None, timeout: float | None = None, wakeup: bool = True
    ) -> Iterator[Event]:
        """Handle events like `capture`, and yield each one after its handler has run."""
        count = 0
        last_event_at = time.monotonic()
        backoff = Backoff(_PAUSE_FIRST_S, _PAUSE_MAX_S)
        asked = not wakeup

        try:
            while not self.should_stop and (limit is None or count < limit):
                self.on_iteration()
                left_s = _POLL_S if timeout is None else min(_POLL_S, last_event_at + timeout - time.monotonic())
                if left_s <= 0:
                    raise TimeoutError(f"no event for {timeout} s")

                try:
                    subscription = self._listen()
                    if not asked:
                        self.wakeup_workers()
                        asked = True
                    messages = subscription.receive(left_s)
                except self.connection_errors as exc:
                    log.warning(
                        "cannot listen to events, trying again: %s", exc, extra={"action": "events_not_received"}
                    )
                    self.close()
                    time.sleep(min(backoff.next_delay(), max(0.0, left_s)))
                    continue

                backoff.reset()
                for event in self._events(messages):
                    last_event_at = time.monotonic()
                    count += 1
                    yield event
                    if limit is not None and count >= limit:
                        return
        finally:
            self.close()

    def on_iteration(self) -> None:
        """Do nothing. `capture` calls this before each wait, and so about every second at least, for periodic work."""

    def _listen(self) -> Subscription:
        if self._subscription is None:
            self._subscription = self._app.bus().subscribe(topics_for(self.routing_key, self._app.exchange))
        return self._subscription

    def _events(self, messages: Collection[tuple[str, bytes]]) -> Iterator[Event]:
        for _, data in messages:
            try:
                events = decode_events(data, self.accept)
            except DecodeError as exc:
                log.warning("an event cannot be read: %s", exc, extra={"action": "event_unreadable"})
                continue
            for event in events:
                if matches_topic(self.routing_key, routing_key_of(event["type"])):
                    self.process(*self.event_from_message(event))
                    yield event

    def stop(self) -> None:
        """End `capture` immediately. May be called from any thread."""
        self.should_stop = True
        self.close()

    def close(self) -> None:
        """Unsubscribe. `capture` subscribes again if it continues. Idempotent."""
        subscription = self._subscription
        self._subscription = None
        if subscription is not None:
            with suppress(*self.connection_errors):  # a subscription that cannot be closed now expires by itself
                subscription.close()

    def wakeup_workers(self, channel: Any = None) -> None:
        """Ask all workers to send a heartbeat.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        self._app.ask_for_heartbeats()

    # one event

    def event_from_message(
        self,
        body: Event,
        localize: bool = True,
        now: float | None = None,
    ) -> tuple[str, Event]:
        """Add ``local_received`` to an event, update the logical clock, and return (type, event).

        A ``task-sent`` event gets the receiver's clock value. `localize` has no effect, because timestamps are POSIX
        seconds in every time zone.
        """
        kind: str = body["type"]
        clock = self._app.clock
        if kind == "task-sent":
            # Client clocks are not synchronized, so order the event before all that are received from now on.
            body["clock"] = max(1, clock.value)
        else:
            clock.adjust(body["clock"])
        received_at = time.time() if now is None else now
        body["local_received"] = received_at
        return kind, body

    def process(self, type: str, event: Event) -> None:  # noqa: A002 - Celery's name
        """Call the handler for this event, if there is one."""
        handler = self.handlers.get(type) or self.handlers.get("*")
        if handler is not None:
            handler(event)

    def __repr__(self) -> str:
        return f"<Receiver: {self.routing_key} on {socket.gethostname()}>"
