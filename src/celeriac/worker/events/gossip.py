"""Gossip: a node may listen to the events of other workers.

Celery's workers do that to notice each other's arrival and loss, and to hold elections, in which they choose one
worker to carry out an action. Celeriac needs neither, because leases recover the work of dead nodes. Gossip exists for
fleets with other workers that rely on it, and for bootsteps that use ``consumer.gossip``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection

from celeriac._core.model.ports import Bus
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac.events.messages import Event
from celeriac.events.receiver import Receiver
from celeriac.events.state import State, Worker
from celeriac.worker.config import WorkerConfig
from celeriac.worker.events.emitter import EventEmitter
from celeriac.worker.observers.base import NodeObserver

log = logging.getLogger("celeriac.worker")

_POLL_S = 5.0
"""How often to check for missed heartbeats."""


class Gossip(NodeObserver):
    """A listener that logs nodes joining and leaving, and acknowledges their elections.

    This node is never a candidate, but candidates wait for an acknowledgement from every node that they know.

    Args:
        notify: Called with ``node_join``, ``node_leave`` or ``node_lost``, and the worker concerned.
    """

    watches_tasks = False
    exchange: str
    accept: Collection[str]

    def __init__(
        self,
        config: WorkerConfig,
        bus: Bus,
        clock: LogicalClock,
        emitter: EventEmitter,
        notify: Callable[[str, Worker], object],
    ) -> None:
        self.clock = clock
        self.exchange = config.events.exchange
        self.accept = frozenset({"json", *config.results.accept})
        self.state = State(on_node_join=self._joined, on_node_leave=self._left)
        self._notify = notify
        self._node = config.hostname
        self._bus = bus
        self._emitter = emitter
        self._check_at = time.monotonic() + _POLL_S
        self._missing: set[str] = set()
        """The names of the workers that have been reported as lost, and have sent no event since."""
        handlers = {"*": self._on_event, "worker-elect": self._on_election}
        # This object stands in for the receiver's app, which is why it has `bus`, `clock`, `exchange`, `accept` and
        # `ask_for_heartbeats`.
        self._receiver = Receiver(handlers=handlers, routing_key="worker.#", app=self)

    def bus(self) -> Bus:
        """Return the bus that carries events."""
        return self._bus

    def ask_for_heartbeats(self) -> None:
        """Do nothing: nodes send a heartbeat every two seconds anyway."""

    def on_node_start(self) -> None:
        """Start listening on a separate thread."""
        threading.Thread(target=self._listen, name="gossip", daemon=True).start()

    def on_node_stop(self) -> None:
        """Ask the listener to stop, without waiting."""
        self._receiver.stop()

    def _listen(self) -> None:
        try:
            self._receiver.capture(wakeup=False)
        except Exception:
            log.exception("gossip failed; events from other nodes are now ignored", extra={"action": "gossip_failed"})

    def _on_event(self, event: Event) -> None:
        if event["hostname"] != self._node:
            self.state.event(event)
            self._missing.discard(event["hostname"])
        if time.monotonic() >= self._check_at:
            self._check_at = time.monotonic() + _POLL_S
            self._check_heartbeats()

    def _on_election(self, event: Event) -> None:
        self._on_event(event)
        self._emitter.send_now("worker-elect-ack", {"id": event.get("id")})

    def _check_heartbeats(self) -> None:
        """Log nodes whose heartbeats have stopped. The node's own heartbeats ensure that this runs regularly."""
        for worker in self.state.freeze_while(lambda: list(self.state.workers.values())):
            if not worker.alive and worker.hostname not in self._missing:
                self._missing.add(worker.hostname)
                log.info("missed heartbeat from %s", worker.hostname, extra={"action": "node_missed"})
                self._notify("node_lost", worker)

    def _joined(self, worker: Worker) -> None:
        log.info("%s joined", worker.hostname, extra={"action": "node_joined"})
        self._notify("node_join", worker)

    def _left(self, worker: Worker) -> None:
        log.info("%s left", worker.hostname, extra={"action": "node_left"})
        self._notify("node_leave", worker)
