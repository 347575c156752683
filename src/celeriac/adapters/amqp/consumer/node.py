"""The worker node's side of the broker: listening, taking, marking running tasks, and periodic maintenance.

A maintenance thread handles heartbeats, requeueing, relays and reconnecting. It blocks on the server so that the node's
thread does not have to. The two threads share only the table's lock, which neither holds while waiting. The node leaves
work for the maintenance thread (`DeliveryDispatcher.pending_work`, surplus deliveries) and wakes it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from celeriac.adapters.amqp.client.errors import copy_error
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.consumer.dispatch import DeliveryDispatcher
from celeriac.adapters.amqp.consumer.front_queues import FRONT_POLL_S, FrontQueues
from celeriac.adapters.amqp.consumer.keep_alive import QueueKeepAlive
from celeriac.adapters.amqp.consumer.push import PushConsumer
from celeriac.adapters.amqp.consumer.relay import HoldRelay
from celeriac.adapters.amqp.consumer.settle import AmqpSettler
from celeriac.adapters.amqp.consumer.unacked import UnackedDelivery
from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.base.state import BrokerState
from celeriac.model.errors import BrokerUnavailable, ImproperlyConfigured, OperationalError
from celeriac.runtime.backoff import Backoff

log = logging.getLogger("celeriac.amqp")

_INTERVAL_S = 1.0
_LOG_AGAIN_S = 300.0
"""How often the same error is logged. A round that succeeds in between may only have skipped the step that fails."""
_GATHER_S = 0.0005
_BACKOFF_FIRST_S = 0.25
"""The pause after the first failed round. It doubles up to one second."""


class MaintenanceThread(threading.Thread):
    """A thread that runs maintenance rounds until it is stopped.

    Args:
        run_round: Does the due work and returns the maximum number of seconds until its next call.
    """

    def __init__(self, run_round: Callable[[], float]) -> None:
        super().__init__(name="amqp-maintenance", daemon=True)
        self._run_round = run_round
        self._called = threading.Event()
        self._stopping = False
        self._last_error = ""
        self._logged_at = 0.0

    def call(self) -> None:
        """Request a round now. Thread-safe."""
        if not self._called.is_set():
            self._called.set()

    def stop(self, wait_s: float = 5.0) -> None:
        """Stop the thread and wait up to `wait_s` for it."""
        self._stopping = True
        self._called.set()
        if threading.current_thread() is not self:
            self.join(wait_s)

    def run(self) -> None:
        """Run rounds until stopped, backing off after errors."""
        backoff = Backoff(_BACKOFF_FIRST_S, _INTERVAL_S)
        while not self._stopping:
            self._called.clear()
            try:
                pause_s = self._run_round()
            except STORE_ERRORS as exc:
                self._log_error(exc)
                pause_s = backoff.next_delay()
            except Exception as exc:  # noqa: BLE001 - without this thread the node would hold its work forever
                self._log_error(exc, exc_info=True)
                pause_s = _INTERVAL_S
            else:
                backoff.reset()
            began = time.monotonic()
            self._called.wait(pause_s)
            if time.monotonic() - began < _GATHER_S:
                # Pause briefly so that a burst of wakeups is handled in one round.
                time.sleep(_GATHER_S)

    def _log_error(self, exc: Exception, exc_info: bool = False) -> None:
        text = str(exc)
        now = time.monotonic()
        if text != self._last_error or now >= self._logged_at + _LOG_AGAIN_S:
            self._logged_at = now
            self._last_error = text
            log.warning(
                "maintenance failed in this worker, trying again: %s",
                text,
                exc_info=exc_info,
                extra={"action": "amqp_maintenance_failed"},
            )


_UNWANTED_S = 0.08
"""How long an untaken delivery is kept, since a short task may free a slot meanwhile."""
_BUSY_S = 0.25
"""How often to check whether settlements have opened a window for unwanted deliveries."""

_OWNER_CHECK_S = 0.25
"""How often to check whether a missing previous owner has reconnected."""
_IN_TURN_RELAYS = 30
"""A single active consumer relays reserved deliveries this many times later: by default, a third of consumer_timeout."""
_WAIT_STEP_S = 1.0
_SUSPENDED_S = 2.5
_UNRECORDED_S = 5.0
"""How long suspects run without a start record after a copy failed. Each attempt may stall the node for seconds."""


class NodeConsumer:
    """The consuming state of a listening worker node.

    `start_listening`, `suspend_listening`, `take` and `record_start` run on the node's thread. The other methods may run
    on any thread.
    """

    def __init__(
        self,
        publish_connection: SharedAmqpConnection,
        dispatcher: DeliveryDispatcher,
        push: PushConsumer,
        fronts: FrontQueues,
        relay: HoldRelay,
        settler: AmqpSettler,
        state: BrokerState,
    ) -> None:
        self._connection = push.connection
        self._publish_connection = publish_connection
        self._table = dispatcher.table
        table = dispatcher.table
        self._connection.holds_claims = lambda: table.held
        self.dispatcher = dispatcher
        self.push = push
        self._fronts = fronts
        self._relay = relay
        self._settler = settler
        self._state = state
        self.relay_s = 20.0
        self.running_s = 5.0
        self.queues: tuple[str, ...] = ()
        """The queues that the node listens to, or last listened to."""
        self.is_listening = False
        self._idle_at = 0.0
        """The monotonic time since which the node has neither listened nor taken."""
        self._running: frozenset[int] = frozenset()
        self._pauses_at = 0.0
        self._suspended_until: dict[str, float] = {}
        self._records_starts_at = 0.0
        self._maintenance: MaintenanceThread | None = None
        self.keep_alive: QueueKeepAlive | None = None
        self._keep_alive_thread: MaintenanceThread | None = None

    # ---------------------------------------------------------------- the node's thread

    def suspend_listening(self) -> None:
        """Stop waiting for deliveries. The maintenance thread releases those that are not taken soon."""
        self.is_listening = False
        self._connection.has_reader = False
        self._idle_at = time.monotonic()
        self.wake_maintenance()

    def start_listening(self, queues: Sequence[str]) -> None:
        """Start push delivery from exactly these queues, and the maintenance thread."""
        self.dispatcher.is_node = True
        self._connection.start_receiving()
        self._connection.timeouts.grows = True
        self._publish_connection.timeouts.grows = True
        if self.queues != tuple(queues):
            gone = [queue for queue in self.queues if queue not in queues]
            self.queues = tuple(queues)
            if gone:
                self._settler.release_unwanted(self.push.take_surplus(gone))
        if self._maintenance is None:
            self._maintenance = MaintenanceThread(self._run_round)
            self._maintenance.start()
            if self.keep_alive is not None:
                self._keep_alive_thread = MaintenanceThread(partial(self._keep_queues, self.keep_alive))
                self._keep_alive_thread.start()
            # The first probe creates its queue, which is impossible once a node is cut off.
            self._connection.cluster.probe_now()
        self.is_listening = True
        self._connection.has_reader = True
        # An error here is raised by the next take().
        with suppress(*STORE_ERRORS):
            if self._has_no_consumer():
                self.push.take(self.queues, 0, 1)

    def _has_no_consumer(self) -> bool:
        feeds = self.push.feeds
        return not any(queue in feeds and feeds[queue].consumer is not None for queue in self.queues)

    def process_hold_queues(self) -> None:
        """Process copies that arrived on the hold queues, so that their originals can be acknowledged."""
        holds = self._relay.holds
        if holds.inbound is not None and holds.inbound.incoming:
            with self._table.lock:
                holds.process_incoming()
            with suppress(*STORE_ERRORS):
                self.push.flush_acks()
        if self.dispatcher.pending_work or self.dispatcher.urgent:
            self.wake_maintenance()

    def take(
        self, queues: Sequence[str], limit: int, deadline: float, is_closed: Callable[[], bool]
    ) -> list[UnackedDelivery]:
        """Return up to `limit` deliveries, waiting until the monotonic `deadline`. Raises a store error."""
        if not self._connection.is_open:
            # The maintenance thread reconnects, so that the node does not block on it.
            self.wake_maintenance()
            error = self.dispatcher.error
            raise BrokerUnavailable("the connection to RabbitMQ is lost") if error is None else copy_error(error)
        if not self.push.is_waiting:
            self._connection.poll_events(0.0)
        self._idle_at = 0.0
        try:
            while True:
                held = self.push.take(queues, limit)
                self.process_hold_queues()
                left_s = deadline - time.monotonic()
                if held or left_s <= 0 or is_closed():
                    return held
                due_at = self.dispatcher.next_due_at
                step_s = _WAIT_STEP_S if due_at is None else max(0.001, due_at - time.time())
                with self._connection.reading_here():
                    self._connection.poll_events(min(left_s, step_s))
        finally:
            if not self.is_listening:
                self._idle_at = time.monotonic()

    def record_start(self, suspects: Sequence[UnackedDelivery]) -> None:
        """Mark suspects as running on the server.

        If the server accepts no copies they run unmarked, because draining the queues is what ends a resource alarm.
        """
        if self._publish_connection.is_blocked or time.monotonic() < self._records_starts_at:
            return
        try:
            with self._connection.reading_here():
                self._relay.record_start(suspects)
                self.push.flush_acks()
        except (OperationalError, ImproperlyConfigured) as exc:
            if self._connection.is_open:
                self._records_starts_at = time.monotonic() + _UNRECORDED_S
                text = "redelivered tasks cannot be marked as running; they run anyway, but a crash of this node is not counted: %s"
                log.warning(text, exc, extra={"action": "amqp_start_not_recorded"})
        if self.push.is_waiting:
            self._connection.notify()

    # ---------------------------------------------------------------- the lease renewer's thread

    def report_running(self, keys: Sequence[int]) -> None:
        """Record that exactly these deliveries are running. Raises a store error.

        Those in a hold queue or older than `running_s` are marked as running on the server, and stopped ones are
        unmarked.
        """
        running = frozenset(keys)
        self._running = running
        with self._table.lock:
            over = [
                held
                for held in self._table.held.values()
                if held.is_running and not held.is_start_recorded and held.is_handed_out and held.key not in running
            ]
        late = self._unmarked()
        for moved, is_running in ((over, False), (late, True)):
            if moved:
                self._relay.move(moved, is_running=is_running)
        if late or over:
            self._relay.await_copies([*late, *over])
            self.push.flush_acks()

    def _unmarked(self) -> list[UnackedDelivery]:
        """Return the running deliveries that should be marked as running but are not yet."""
        before = time.monotonic() - self.running_s
        with self._table.lock:
            found = [self._table.held.get(key) for key in self._running]
        return [
            held
            for held in found
            if held is not None
            and not held.is_running
            and not held.copy
            and not held.is_stuck
            and (held.consumer.feed.is_hold or held.received_at <= before)
        ]

    # ---------------------------------------------------------------- the maintenance thread

    def wake_maintenance(self) -> None:
        """Request a maintenance round now."""
        if self._maintenance is not None:
            self._maintenance.call()

    @property
    def has_maintenance_thread(self) -> bool:
        """Whether a maintenance thread runs the pending server operations."""
        return self._maintenance is not None

    def stop(self) -> None:
        """Stop the maintenance thread and stop listening. Idempotent."""
        maintenance = self._maintenance
        self._maintenance = None
        if maintenance is not None:
            maintenance.stop()
        if self._keep_alive_thread is not None:
            self._keep_alive_thread.stop(_INTERVAL_S)
        self._connection.has_reader = False
        self.is_listening = False
        self.queues = ()

    def _keep_queues(self, keep_alive: QueueKeepAlive) -> float:
        return keep_alive.run_round(list(self.push.feeds.values()), lambda: self._maintenance is None)

    def _run_round(self) -> float:
        """Run one maintenance round and return the seconds until the next.

        If steps fail, the rest still run while the connection is open, and the first error is raised.
        """
        self._publish_connection.heartbeat_tick()
        self._connection.heartbeat_tick()
        error: BaseException | None = None
        pause_s = _INTERVAL_S
        steps: tuple[Callable[[], float | None], ...] = (
            self.push.discard_stalled_channels,
            self._reconnect,
            self._process_received,
            self._poll_front_queues,
            self._process_pending,
            self._relay.stranded.recover,
            self._relay_old,
            self._apply_pauses,
            self.push.flush_acks,
            self._release_surplus,
        )
        for step in steps:
            try:
                pause_s = step() or pause_s
            except Exception as exc:  # noqa: BLE001 - one bad message or queue must not stop the other steps
                error = error or exc
                if not self._connection.is_open:
                    break
        if error is not None:
            raise error
        if self._relay.missing:
            return min(pause_s, _OWNER_CHECK_S)
        return min(pause_s, FRONT_POLL_S) if self._table.held else pause_s

    def _poll_front_queues(self) -> None:
        # Surplus is kept only while the backlog lasts, so check more often then.
        is_keeping = 0 < self._idle_at < time.monotonic() - _UNWANTED_S and any(self._table.ready.values())
        self._fronts.poll_backlogs(self.queues, _UNWANTED_S if is_keeping else FRONT_POLL_S)

    def _process_pending(self) -> None:
        self._relay.recheck_owners()
        self._relay.work()
        self._relay.relay_urgent()

    def _reconnect(self) -> None:
        """Reconnect if necessary, and restore the consumers of the task queues and hold queues."""
        was_open = self._connection.is_open
        if not was_open:
            self._connection.open()
        self._relay.resume()
        if self.is_listening and self._has_no_consumer():
            self.push.take(self.queues, 0, 1)
        if not was_open:
            self._connection.notify()

    def _process_received(self) -> None:
        with self._table.lock:
            self.push.process_incoming()
            self._relay.holds.process_incoming()
            self.dispatcher.release_next_isolated()
        self.push.flush_acks()
        for inbound in (*self.push.inbound_channels, self._relay.holds.inbound):
            if inbound is not None:
                inbound.flush()

    def _relay_old(self) -> None:
        late = self._unmarked()
        if late:
            self._relay.move(late, is_running=True)
        old = self._relay.old(time.monotonic() - self.relay_s)
        running = [held for held in old if held.is_running or held.key in self._running]
        waiting = [held for held in old if not (held.is_running or held.key in self._running)]
        waiting = [held for held in waiting if not self._keeps_place(held)]
        if running:
            self._relay.move(running, is_running=True)
        if waiting:
            self._relay.move(waiting, is_running=False)

    def _keeps_place(self, held: UnackedDelivery) -> bool:
        """Return whether an old delivery stays in its queue, where a standby would find it in its turn."""
        is_reserved = held.consumer.feed.is_single_active and not held.is_handed_out
        return is_reserved and time.monotonic() < held.received_at + _IN_TURN_RELAYS * self.relay_s

    def suspend_queue(self, queue: str) -> None:
        """Pause a queue briefly, unless it is not consumed or would be deleted without a consumer."""
        feed = self.push.feeds.get(queue)
        if feed is not None and not feed.needs_consumer:
            self._suspended_until[queue] = time.monotonic() + _SUSPENDED_S
            self._pauses_at = 0.0
            self.wake_maintenance()

    def _apply_pauses(self) -> None:
        """Cancel the consumers of paused queues and release their deliveries; restart those of resumed queues."""
        if time.monotonic() < self._pauses_at:
            return
        self._pauses_at = time.monotonic() + _INTERVAL_S
        before = self.push.paused
        suspended = {queue for queue in self.queues if time.monotonic() < self._suspended_until.get(queue, 0.0)}
        self.push.paused = self._state.known_paused(self.queues) | suspended
        if self.push.paused:
            self._settler.release_unwanted(self.push.take_surplus(sorted(self.push.paused)))
        if before - self.push.paused:
            if self.is_listening:
                self.push.take(self.queues, 0, 1)
            self._connection.notify()

    def _release_surplus(self) -> float:
        """Release untaken deliveries for other nodes and stop receiving more. Return the seconds until the next check."""
        push = self.push
        abandoned = [
            queue
            for queue, feed in list(push.feeds.items())
            if (feed.ready or feed.consumer) and queue not in self.queues
        ]
        if abandoned:
            # These were in flight when the node stopped listening to their queue.
            self._settler.release_unwanted(push.take_surplus(abandoned))
        idle_at = self._idle_at
        if not idle_at or self.is_listening:
            if self.is_listening and push.is_waiting:
                self._connection.notify()
            return _INTERVAL_S
        left_s = idle_at + _UNWANTED_S - time.monotonic()
        if left_s > 0:
            return left_s
        if not push.has_surplus:
            return _BUSY_S
        self._settler.release_unwanted(push.take_surplus(keep_recent=True))
        # Deliveries in flight still arrive, so check again soon.
        return _UNWANTED_S
