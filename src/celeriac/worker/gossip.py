"""A node among others: it tells of itself, and if its options say so it asks the others at its start which tasks are
revoked (mingle) and listens to what they tell (gossip).

Neither is needed by ours where revoked tasks are marked in the store; a dead node's work is taken over by its lease. They
are for fleets in which other workers rely on it, and for brokers without such a store.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Collection
from typing import Any

from celeriac.control.asking import ControlChannel, request_replies
from celeriac.control.words import Request
from celeriac.events.receiver import Receiver
from celeriac.events.state import State, Worker
from celeriac.events.words import Event
from celeriac.model.errors import CeleriacError
from celeriac.model.logical_clock import LogicalClock
from celeriac.model.ports import BrokerAdmin, Bus, Clock
from celeriac.worker.config import Home, WorkerConfig
from celeriac.worker.emitter import Emitter
from celeriac.worker.reception import Reception

log = logging.getLogger("celeriac.worker")

_MINGLE_S = 1.0
_REVOKED_MAX = 50_000
"""So many ids are taken over: as many as a worker of Celery remembers."""
_LOOK_S = 5.0
"""How often it is looked whether others still speak."""


def introduce(
    config: WorkerConfig, home: Home, broker: Any, clock: Clock, reception: Reception | None
) -> Emitter | None:
    """What tells of this worker, and hears of others if it is to; None where nobody can hear anybody. With `mingle` it
    waits a second for their answers, and `reception` gets to know what they have revoked."""
    if not isinstance(broker, Bus):
        return None
    emitter = Emitter(config.hostname, config.events, broker, home.clock, clock)
    if config.events.mingle and config.control_name is not None:
        told = mingle(config, ControlChannel(broker, home.clock, config.control_name, frozenset(config.results.accept)))
        if told and reception is not None:
            reception.take_over(told)
    if config.events.gossip:
        emitter.listener = Gossip(config, broker, home.clock, emitter)
    return emitter


def mingle(config: WorkerConfig, voice: ControlChannel) -> list[str]:
    """What others know as revoked, marked as such in the store. What goes wrong is said, and no reason not to start."""
    try:
        answers = request_replies(voice, Request("hello", {"from_node": config.hostname, "revoked": {}}), _MINGLE_S)
        replies = [reply.answer for reply in answers.replies if isinstance(reply.answer, dict)]
        # A list of ids, or with older ones an object whose keys they are.
        ids = {task_id for answer in replies for task_id in answer.get("revoked") or () if isinstance(task_id, str)}
        revoked = sorted(ids)[:_REVOKED_MAX]
        if revoked and isinstance(voice.bus, BrokerAdmin):
            voice.bus.cancel(revoked)
    except CeleriacError as exc:
        log.warning("could not ask the other nodes at the start: %s", exc, extra={"action": "mingle_failed"})
        return []
    log.info("mingled with %d nodes", len(replies), extra={"action": "mingled", "data": {"revoked": len(revoked)}})
    return revoked


class Gossip:
    """Listens to the other nodes: says who comes and goes, and takes part in their elections so far that they end.

    It is no candidate: those who are wait for the consent of every node that they hear.
    """

    exchange: str
    accept: Collection[str]

    def __init__(self, config: WorkerConfig, bus: Bus, clock: LogicalClock, emitter: Emitter) -> None:
        self.clock = clock
        self.exchange = config.events.exchange
        self.accept = frozenset({"json", *config.results.accept})
        self.state = State(on_node_join=self._joined, on_node_leave=self._left)
        self._node = config.hostname
        self._bus = bus
        self._emitter = emitter
        self._look_at = time.monotonic() + _LOOK_S
        self._missing: set[str] = set()
        handlers = {"*": self._heard, "worker-elect": self._elects}
        self._receiver = Receiver(handlers=handlers, routing_key="worker.#", app=self)

    def bus(self) -> Bus:
        """Where events are said."""
        return self._bus

    def ask_for_heartbeats(self) -> None:
        """Nobody is asked: they speak every two seconds."""

    def start(self) -> None:
        """Listen, on a thread of its own."""
        threading.Thread(target=self._listen, name="gossip", daemon=True).start()

    def stop(self) -> None:
        """End soon."""
        self._receiver.stop()

    def _listen(self) -> None:
        try:
            self._receiver.capture(wakeup=False)
        except Exception:
            log.exception("this node hears nothing of others any more", extra={"action": "gossip_failed"})

    def _heard(self, event: Event) -> None:
        if event["hostname"] != self._node:
            self.state.event(event)
            self._missing.discard(event["hostname"])
        if time.monotonic() >= self._look_at:
            self._look_at = time.monotonic() + _LOOK_S
            self._look()

    def _elects(self, event: Event) -> None:
        self._heard(event)
        self._emitter.say("worker-elect-ack", {"id": event.get("id")})

    def _look(self) -> None:
        """Own heartbeats are heard, too, so that this comes round."""
        for worker in self.state.freeze_while(lambda: list(self.state.workers.values())):
            if not worker.alive and worker.hostname not in self._missing:
                self._missing.add(worker.hostname)
                log.info("missed heartbeat from %s", worker.hostname, extra={"action": "node_missed"})

    def _joined(self, worker: Worker) -> None:
        log.info("%s is there", worker.hostname, extra={"action": "node_joined"})

    def _left(self, worker: Worker) -> None:
        log.info("%s left", worker.hostname, extra={"action": "node_left"})
