"""The event emitter of a node, which publishes heartbeats and task events.

The node only queues an event. A separate thread encodes and publishes it, so events never delay a task. During a broker
outage a bounded number of events is buffered; beyond that, the oldest are dropped and counted.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from celeriac._core.logs.errors import log_server_error
from celeriac._core.model.errors import OperationalError
from celeriac._core.model.ports import Bus, Clock
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac._core.runtime.throttle import LogOnce
from celeriac._core.system.machine import SYSTEM_NAME, load_average
from celeriac.events.messages import Event, Origin, encode_events
from celeriac.worker.config import EventOptions

log = logging.getLogger("celeriac.worker")

WAITING_MAX = 20_000
"""The maximum number of buffered task events."""
IMMEDIATE_MAX = 100
"""The most events from `send_now` that are buffered. Remote commands and user code can request any number of them."""
_BATCH_MAX = 100
"""The maximum number of events in one broadcast message."""
_GATHER_S = 0.02
"""How long events are collected before they are sent together."""
_RETRY_S = 1.0
"""The retry interval while the broker is unavailable."""
_STOP_S = 1.0
"""How long `stop` waits for the last events to be sent."""
_LOG_INTERVAL_S = 10.0
"""The shortest interval between warnings about dropped events."""
_FREQ_S = 2.0
"""The heartbeat interval that a worker reports if heartbeats are off."""
_IDLE_HEARTBEAT_STRIDE = 8
"""Without subscribers, only one in this many heartbeats is sent, so that idle workers do not keep the server busy.

A new subscriber is detected by the next heartbeat, or requests one as Celery's tools do.
"""
_FORCED_FREQ_S = 5
"""The interval reported in a requested heartbeat, the same as in Celery."""

PendingEvent = tuple[str, float, Mapping[str, Any]]
"""The (type, POSIX time, fields) of an event that has not been encoded yet."""


class EventEmitter:
    """The event emitter of one node. It sends nothing before `start`.

    Args:
        hostname: The node name.
        options: The event settings.
        bus: The node's broker. Its `publish_topic` must be callable from any thread.
        clock: The process's logical clock.
        time_of: The clock for timestamps.
        count_tasks: Returns the numbers of running and of finished tasks. It is called on the emitter's thread.
        on_heartbeat: Called at each heartbeat interval while the broker is reachable. It must not block.
    """

    def __init__(
        self,
        hostname: str,
        options: EventOptions,
        bus: Bus,
        clock: LogicalClock,
        time_of: Clock,
        count_tasks: Callable[[], tuple[int, int]] = lambda: (0, 0),
        on_heartbeat: Callable[[], object] = lambda: None,
    ) -> None:
        self.clock = clock
        self._count_tasks = count_tasks
        self._on_heartbeat = on_heartbeat
        self.dropped = 0
        """The number of events dropped so far."""
        self._has_subscribers = True
        """False if the broker reported that the last message had no subscribers."""

        self._options = options
        self._bus = bus
        self._time = time_of
        self._origin = Origin(hostname, os.getpid())
        self._software = {"sw_ident": "celeriac", "sw_ver": options.version, "sw_sys": SYSTEM_NAME}

        self._notes: deque[PendingEvent] = deque()
        """The task events that the node has queued. The thread encodes them into `_outbox`."""
        self._outbox: deque[tuple[str, bytes, int]] = deque()
        """The (topic, payload, event count) of messages that are not yet published.

        The thread publishes them before it waits again, so any that it finds after a wait mean an outage of the broker.
        """
        self._wakeup = threading.Event()
        self._immediate: deque[tuple[str, Mapping[str, Any]]] = deque(maxlen=IMMEDIATE_MAX)
        """The (type, fields) of events to send at once, each in its own message."""

        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

        self._log_once = LogOnce(log_server_error)
        self._dropped_logged = 0
        """The value of `dropped` at the last warning."""
        self._next_log_at = 0.0

    # Called by the node.

    def start(self) -> None:
        """Start the emitter thread, which announces the node."""
        self._thread = threading.Thread(target=self._run, name="emitter", daemon=True)
        self._thread.start()

    def note(self, kind: str, at: float, fields: Mapping[str, Any]) -> None:
        """Queue an event that happened at POSIX time `at`, to be sent on `flush`. Called on the node's thread."""
        notes = self._notes
        if len(notes) >= WAITING_MAX:
            with suppress(IndexError):  # the emitter thread emptied the queue first
                notes.popleft()
                self.dropped += 1
        notes.append((kind, at, fields))

    def flush(self) -> None:
        """Wake the emitter thread to send the queued events."""
        if self._notes and not self._wakeup.is_set():
            self._wakeup.set()

    def stop(self) -> None:
        """Send the remaining events and ``worker-offline``, waiting at most `_STOP_S` seconds."""
        self._stopping.set()
        self._wakeup.set()
        if self._thread is not None:
            self._thread.join(_STOP_S)

    # Called by remote control, from any thread.

    def beat(self) -> None:
        """Send a heartbeat now."""
        self.send_now("worker-heartbeat", {"freq": _FORCED_FREQ_S, **self._software})

    def send_now(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Send an event at once, in its own message. May be called from any thread."""
        self._immediate.append((kind, fields))
        self._wakeup.set()

    # The emitter thread.

    def _run(self) -> None:
        """Run the send loop. A failure stops events, but never the node."""
        try:
            self._send_until_stopped()
        except Exception:
            log.exception("the event emitter failed; no more events are sent", extra={"action": "emitter_failed"})

    def _send_until_stopped(self) -> None:
        options = self._options
        sends_worker_events = options.heartbeat_s is not None or options.task_events
        beat_s = options.heartbeat_s or 0.0

        if sends_worker_events:
            self._enqueue_worker_event("worker-online")
        self._send_pending()
        if beat_s:
            self._on_heartbeat()

        # `skipped` counts the intervals since the last heartbeat while nobody subscribes. One is sent when it is 0.
        beat_at = time.monotonic() + beat_s
        skipped = 0
        while not self._stopping.is_set():
            self._wakeup.wait(self._next_wait_s(beat_at if beat_s else None))

            if beat_s and time.monotonic() >= beat_at:
                beat_at = max(beat_at + beat_s, time.monotonic())
                skipped = 0 if self._has_subscribers else (skipped + 1) % _IDLE_HEARTBEAT_STRIDE
                if not self._outbox:
                    self._on_heartbeat()
                # Heartbeats are not buffered during an outage, because only the first one after it matters.
                if not self._outbox and not skipped:
                    self._enqueue_worker_event("worker-heartbeat")

            if self._notes and not self._stopping.is_set():
                self._stopping.wait(_GATHER_S)

            # The flag is cleared before the events are taken, so that one that arrives later ends the next wait.
            self._wakeup.clear()
            while self._immediate:
                self._enqueue_single(*self._immediate.popleft())
            self._send_pending()

        self._send_pending()
        if sends_worker_events:
            self._enqueue_worker_event("worker-offline")
            self._send_pending()

    def _log_dropped(self) -> None:
        dropped = self.dropped
        lost = dropped - self._dropped_logged
        self._dropped_logged = dropped
        self._next_log_at = time.monotonic() + _LOG_INTERVAL_S
        text = "%d events were lost: they were produced faster than they could be sent, or the broker was unavailable"
        log.warning(text, lost, extra={"action": "events_lost", "data": {"count": lost}})

    def _next_wait_s(self, beat_at: float | None) -> float | None:
        """Return how long to wait for new events, or None for no limit. Sleeps first if a publish must be retried."""
        until_beat_s = None if beat_at is None else max(0.0, beat_at - time.monotonic())
        if not self._outbox:
            return until_beat_s
        # Waiting on `_wakeup` would spin: new events keep setting it while nothing can be published.
        self._stopping.wait(_RETRY_S)
        return 0.0

    def _enqueue_worker_event(self, kind: str) -> None:
        fields: dict[str, Any] = {"freq": self._options.heartbeat_s or _FREQ_S}
        with suppress(RuntimeError):  # the node may change its state during the count
            fields["active"], fields["processed"] = self._count_tasks()
        with suppress(OSError):
            fields["loadavg"] = [round(load, 2) for load in load_average()]
        self._enqueue_single(kind, {**fields, **self._software})

    def _enqueue_single(self, kind: str, fields: Mapping[str, Any]) -> None:
        self._enqueue(self._origin.event(kind, self._time.wall(), self.clock.forward(), fields), 1)

    def _send_pending(self) -> None:
        """Publish all queued events, stopping early if the broker is unavailable."""
        notes = self._notes
        origin = self._origin
        clock = self.clock
        while self._publish_outbox():
            batch: list[PendingEvent] = []
            with suppress(IndexError):
                for _ in range(_BATCH_MAX):
                    batch.append(notes.popleft())  # noqa: PERF401 - an empty queue ends the loop
            if not batch:
                break
            self._enqueue(origin.events(batch, clock.forward(len(batch))), len(batch))

        if self.dropped > self._dropped_logged and time.monotonic() >= self._next_log_at:
            self._log_dropped()

    def _enqueue(self, events: Event | list[Event], count: int) -> None:
        try:
            topic, payload = encode_events(events, self._options.exchange, plain=True)
        except Exception as exc:  # noqa: BLE001 - what came in a message may be anything
            self.dropped += count
            self._log_once("event_unwritable", f"an event cannot be encoded and was dropped: {exc}")
        else:
            self._outbox.append((topic, payload, count))

    def _publish_outbox(self) -> bool:
        """Publish the encoded messages. Return False if the broker is unavailable and some remain."""
        outbox = self._outbox
        while outbox:
            topic, payload, count = outbox[0]
            try:
                self._has_subscribers = self._bus.publish_topic(topic, payload) != 0
            except (OperationalError, OSError) as exc:
                self._log_once("events_not_sent", f"events cannot be sent, trying again: {exc}")
                return False
            except Exception as exc:  # noqa: BLE001 - an event less; the node goes on
                self.dropped += count
                self._log_once("event_refused", f"the broker refused an event, which was dropped: {exc}")
            outbox.popleft()

        self._log_once.clear("events_not_sent")
        return True
