"""Sending of events from a client, a task or any other program."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from celeriac._core.model.errors import OperationalError
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac.events.messages import Event, EventApp, Origin, encode_events

log = logging.getLogger("celeriac.events")

BUFFER_LIMIT = 24
OFFLINE_MAX = 10_000
"""The number of events that are buffered while the broker is unavailable. Beyond it, the oldest are dropped."""


class DispatcherApp(EventApp, Protocol):
    """The parts of an app that a `Dispatcher` needs."""

    @property
    def origin(self) -> str:
        """The default hostname in this process's events."""
        ...


class Dispatcher:
    """A thread-safe sender of events.

    Args:
        app: The app whose bus and clock are used.
        hostname: The sender's name in the events. Defaults to the name of this process.
        enabled: If False, `send` does nothing until `enable` is called.
        buffer_while_offline: Buffer events while the broker is unavailable and send them later. If False, raise
            instead.
        groups: Send only events of these groups. Empty means all. The group of an event is the part of its type before
            the first hyphen, such as ``worker`` in ``worker-online``.
        buffer_group: The groups whose events are batched until `buffer_limit` is reached or `flush` is called.
        buffer_limit: The size of a batch.
    """

    def __init__(
        self,
        app: DispatcherApp,
        hostname: str | None = None,
        *,
        enabled: bool = True,
        buffer_while_offline: bool = True,
        groups: Iterable[str] | None = None,
        buffer_group: Iterable[str] | None = None,
        buffer_limit: int = BUFFER_LIMIT,
    ) -> None:
        self._app = app
        self.hostname = hostname or app.origin
        self.buffer_while_offline = buffer_while_offline
        self.groups = frozenset(groups or ())
        self.buffer_group = frozenset(buffer_group or ())
        self.buffer_limit = buffer_limit

        self.on_send_buffered: Callable[[], object] | None = None
        """Called when an event is added to a batch that is not yet full."""
        self.on_enabled: set[Callable[[], object]] = set()
        self.on_disabled: set[Callable[[], object]] = set()
        self.enabled = enabled
        self.dropped = 0
        """The number of events that were lost because the offline buffer overflowed."""

        self._origin = Origin(self.hostname, os.getpid())
        self._gathered: list[Event] = []
        """The current batch: events of the groups in `buffer_group`, which are sent together."""
        self._offline: deque[Event] = deque(maxlen=OFFLINE_MAX)
        """The events that could not be sent because the broker was unavailable."""
        self._lock = threading.Lock()

    @property
    def clock(self) -> LogicalClock:
        """The logical clock of this process."""
        return self._app.clock

    def send(self, type: str, blind: bool = False, **fields: Any) -> None:  # noqa: A002 - Celery's name
        """Send an event if the dispatcher is enabled.

        Args:
            type: The event type, such as ``task-progress``.
            blind: Do not advance the logical clock.
            **fields: The event's fields.

        Raises:
            EncodeError: A field cannot be serialized.
            BrokerUnavailable: The broker cannot be reached and `buffer_while_offline` is False.
        """
        if not self.enabled or (self.groups and type.partition("-")[0] not in self.groups):
            return

        for name in _ABOUT_SENDING:
            fields.pop(name, None)
        event = self._event(type, fields, blind=blind)

        if type.partition("-")[0] not in self.buffer_group:
            self._publish_events(event)
            return

        with self._lock:
            self._gathered.append(event)
            is_full = len(self._gathered) >= self.buffer_limit
        if is_full:
            self.flush()
        elif self.on_send_buffered is not None:
            self.on_send_buffered()

    def publish(self, type: str, fields: dict[str, Any], producer: Any = None, blind: bool = False) -> None:  # noqa: A002 - Celery's signature
        """Send an event with its fields given as a dict, even if the dispatcher is disabled."""
        self._publish_events(self._event(type, fields, blind=blind))

    def flush(self, errors: bool = True, groups: bool = True) -> None:
        """Send the batched events (`groups`) and those that were buffered while offline (`errors`)."""
        if errors:
            self._flush_offline()
        if groups:
            with self._lock:
                gathered = self._gathered
                self._gathered = []
            if gathered:
                self._publish_events(gathered)

    def enable(self) -> None:
        """Start sending events."""
        self.enabled = True
        for callback in self.on_enabled:
            callback()

    def disable(self) -> None:
        """Stop sending events."""
        if self.enabled:
            self.enabled = False
            for callback in self.on_disabled:
                callback()

    def close(self) -> None:
        """Send the batched events. Idempotent."""
        self.flush(errors=False)

    def __enter__(self) -> Dispatcher:  # noqa: PYI034 - typing has Self from 3.11 only
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def _event(self, kind: str, fields: dict[str, Any], *, blind: bool) -> Event:
        clock = self._app.clock
        return self._origin.event(kind, time.time(), clock.value if blind else clock.forward(), fields)

    def _publish_events(self, events: Event | list[Event]) -> None:
        topic, data = encode_events(events, self._app.exchange)
        try:
            if self._offline:
                self._flush_offline()
            self._app.bus().publish_topic(topic, data)
        except OperationalError:
            if not self.buffer_while_offline:
                raise
            self._keep(events if isinstance(events, list) else [events])

    def _keep(self, events: list[Event]) -> None:
        with self._lock:
            if not self._offline:
                log.warning(
                    "cannot send events; buffering them until the broker is back", extra={"action": "events_buffered"}
                )
            self.dropped += max(0, len(self._offline) + len(events) - OFFLINE_MAX)
            self._offline.extend(events)

    def _flush_offline(self) -> None:
        """Send the events that were buffered while offline. Raises `BrokerUnavailable` if that fails."""
        while True:
            with self._lock:
                event = self._offline.popleft() if self._offline else None
            if event is None:
                return
            try:
                self._app.bus().publish_topic(*encode_events(event, self._app.exchange))
            except BaseException:
                with self._lock:
                    self._offline.appendleft(event)
                raise


_ABOUT_SENDING = ("retry", "retry_policy", "utcoffset", "Event")
"""Arguments of Celery's `send` that control the sending and are not event fields."""
