"""The node's threads beside its main one: they renew leases, sweep, and listen to the control topic.

User code runs in none of them, so nothing a task does can stop a lease from being renewed.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from celeriac.control.client import ControlChannel
from celeriac.control.commands import BadArguments, checked_arguments, find_command
from celeriac.control.messages import MalformedMessage, Request, control_topic, decode_request
from celeriac.core.engine.events import LeaseLost, TasksCancelled
from celeriac.model.message import Receipt
from celeriac.model.ports import Clock, Nodes, Running, Subscription, Swept
from celeriac.model.process_signals import signal_number
from celeriac.worker.control.responder import ControlRequest
from celeriac.worker.control.revoked import StampsRevoked
from celeriac.worker.log.throttle import LogOnce
from celeriac.worker.node.consumer import AWAY

log = logging.getLogger("celeriac.worker")

EXIT_GIVEN_UP = 70
"""The node's exit code when only a new one can go on."""
_RENEWALS_PER_LEASE = 3
_SWEEP_S = 0.5
"""How soon a dead node's work is seen by a living one."""
_UNPARK_MAX_S = 5.0
_TELL_S = 0.25
"""How often is told what runs, where the store cannot see it."""
_EAR_S = 1.0
_LATE = (
    "a remote command came after its end and is not obeyed: this node stood still meanwhile, or the clock of the machine "
    "it comes from differs from ours"
)
_STALL_S = 60.0
"""A node whose main thread has not moved for so long is beyond help: it ends, and another takes over."""


class Mailbox:
    """Events from other threads; its descriptor becomes readable when there are any."""

    def __init__(self) -> None:
        self._read, self._write = os.pipe()
        os.set_blocking(self._read, False)
        os.set_blocking(self._write, False)
        self._events: deque[Any] = deque()

    def fileno(self) -> int:
        """To poll."""
        return self._read

    def post(self, event: Any) -> None:
        """Leave an event; any thread."""
        self._events.append(event)
        try:
            os.write(self._write, b"!")
        except OSError:
            # Full: then it is readable already.
            return

    def collect(self) -> list[Any]:
        """All events, in order; the node's thread."""
        with contextlib.suppress(OSError):
            while os.read(self._read, 4096):
                continue
        events: list[Any] = []
        while self._events:
            events.append(self._events.popleft())
        return events

    def close(self) -> None:
        """Close both ends. Who leaves an event afterwards does not write to whatever has the descriptor by then."""
        read, write, self._read, self._write = self._read, self._write, -1, -1
        os.close(read)
        os.close(write)


class Keeper(threading.Thread):
    """Renews the node's lease and sweeps after dead nodes.

    :param held: the receipts the node holds now; called on this thread
    :param moved_at: monotonic time of the main thread's last move
    """

    def __init__(
        self,
        broker: Any,
        lease_s: float,
        held: Callable[[], Sequence[Receipt]],
        moved_at: Callable[[], float],
        mailbox: Mailbox,
        clock: Clock,
        trouble: Callable[..., None],
    ) -> None:
        super().__init__(name="keeper", daemon=True)
        self._broker = broker
        self._lease_s = lease_s
        self._held = held
        self._moved_at = moved_at
        self._mailbox = mailbox
        self._clock = clock
        self._trouble = LogOnce(trouble)
        self._stopping = threading.Event()
        self._is_node = isinstance(broker, Nodes)
        self._is_swept = isinstance(broker, Swept)
        self._is_told = isinstance(broker, Running)
        self._told: tuple[int, ...] = ()
        self._sweep_at = self._unpark_at = 0.0
        self._unpark_s = _SWEEP_S
        self.running: Callable[[], Sequence[int]] = lambda: ()
        """The keys of the messages that have been in a body for a moment."""
        self.unpark: Callable[[], object] = lambda: None
        """Puts back what was parked by a worker that did not know its task, if this one does."""
        self.give_up: Callable[[], object] = lambda: os._exit(EXIT_GIVEN_UP)
        """Ends the node at once, so that another takes over; a worker of one process puts its own way here."""

    def run(self) -> None:
        """Until stopped. A node without its keeper would lose its lease unseen, so they end together."""
        try:
            self._keep()
        except BaseException:
            log.critical("the node's keeper failed; ending the node", exc_info=True, extra={"action": "keeper_failed"})
            self.give_up()

    def _keep(self) -> None:
        beat_s = self._lease_s / _RENEWALS_PER_LEASE
        renew_at = 0.0
        while not self._stopping.is_set():
            now = self._clock.monotonic()
            if now >= renew_at:
                renew_at = now + (beat_s if self._renew() else min(beat_s / 4, 0.5))
            if self._is_told:
                self._tell_running()
            if self._is_swept and now >= self._sweep_at:
                self._sweep_at = now + _SWEEP_S
                self._sweep(now)
            pause_s = _TELL_S if self._is_told else _SWEEP_S
            self._stopping.wait(max(0.01, min(pause_s, renew_at - self._clock.monotonic())))

    def stop(self) -> None:
        """End soon."""
        self._stopping.set()

    def _renew(self) -> bool:
        if self._clock.monotonic() - self._moved_at() > max(_STALL_S, 5 * self._lease_s):
            self._trouble("node_stalled", "the node's main thread is stuck; ending it so that its work goes elsewhere")
            self.give_up()
        if self._is_node and not self._broker.is_joined():
            self._trouble(
                "node_displaced",
                "the file by which others see this node live was removed or replaced; a new node takes over",
            )
            self.give_up()
        try:
            lost = self._broker.extend(tuple(self._held()), self._lease_s)
        except AWAY as exc:
            self._trouble("lease_not_renewed", f"the lease could not be renewed, trying again: {exc}")
            return False
        self._trouble.clear("lease_not_renewed")
        if lost:
            self._mailbox.post(LeaseLost(tuple(lost)))
        return True

    def _tell_running(self) -> None:
        """What runs must be known elsewhere if this node dies: only that counts a crash."""
        running = tuple(sorted(self.running()))
        if running == self._told:
            return
        try:
            self._broker.note_running(running)
        except AWAY as exc:
            self._trouble("running_not_told", f"could not leave word what is being run, trying again: {exc}")
        else:
            self._told = running
            self._trouble.clear("running_not_told")

    def _sweep(self, now: float) -> None:
        try:
            self._broker.sweep()
            if now >= self._unpark_at:
                self.unpark()
                if not self._is_node:
                    # A new worker asks at once; those that have asked for long need not crowd a distant server.
                    self._unpark_s = min(2 * self._unpark_s, _UNPARK_MAX_S)
                    self._unpark_at = now + self._unpark_s
        except Exception as exc:  # noqa: BLE001 - a node that looks after others must not die of what they left
            self._trouble("sweep_failed", f"could not look after dead workers, trying again: {exc}")
        else:
            self._trouble.clear("sweep_failed")


class Ear(threading.Thread):
    """Listens to the control topic, and puts what concerns this node into its mailbox.

    :param voice: over what it listens, and to which topic
    :param node: its name
    :param subscription: begun already, if any
    """

    def __init__(
        self,
        voice: ControlChannel,
        node: str,
        mailbox: Mailbox,
        clock: Clock,
        trouble: Callable[..., None],
        subscription: Subscription | None = None,
    ) -> None:
        super().__init__(name="ear", daemon=True)
        self._voice = voice
        self._node = node
        self._subscription = subscription
        self._mailbox = mailbox
        self._clock = clock
        self._trouble = LogOnce(trouble)
        self._stopping = threading.Event()

    def run(self) -> None:
        """Until stopped."""
        subscription = self._subscription
        while not self._stopping.is_set():
            try:
                if subscription is None:
                    topics = [control_topic(self._voice.name)]
                    subscription = self._subscription = self._voice.bus.subscribe(topics)
                for _, data in subscription.receive(_EAR_S):
                    self._hear(data)
                self._trouble.clear("control_unheard")
            except Exception as exc:  # noqa: BLE001 - whatever it is, the next subscription may hear again
                self._trouble("control_unheard", f"cannot listen to the control topic, trying again: {exc}")
                self._close(subscription)
                subscription = None
                self._stopping.wait(_EAR_S)
        self._close(subscription)

    def stop(self) -> None:
        """End at once."""
        self._stopping.set()
        # Else it would wait for the next word, or for its patience to end.
        self._close(self._subscription)

    @staticmethod
    def _close(subscription: Subscription | None) -> None:
        if subscription is not None:
            with contextlib.suppress(*AWAY, OSError):
                subscription.close()

    def _hear(self, data: bytes) -> None:
        try:
            self._heard(data)
        except Exception as exc:  # noqa: BLE001 - one word less; those behind it are not to blame
            self._trouble("control_unreadable", f"a control message cannot be read and is ignored: {exc}")

    def _heard(self, data: bytes) -> None:
        try:
            request = decode_request(data, self._voice.accept)
        except MalformedMessage as exc:
            self._trouble("control_unreadable", f"a control message cannot be read and is ignored: {exc}")
            return
        self._voice.clock.adjust(request.clock)
        refused, cancelled = "", None
        try:
            if not request.concerns(self._node):
                return
            cancelled = cancelled_by(request)
        except MalformedMessage as exc:
            # Whoever asked learns from us why we do nothing; others than those that were meant may say so, too.
            refused = str(exc)
        # A node that stood still for a while must not do now what somebody gave up on.
        if request.is_late(self._clock.wall()):
            self._trouble("control_late", _LATE)
        else:
            self._mailbox.post(ControlRequest(request, cancelled, refused))


def cancelled_by(request: Request) -> TasksCancelled | StampsRevoked | None:
    """Return what the node applies before it replies: revoked stamps, or tasks that the sender has marked in the store
    as revoked. An invalid request gives None; the reply reports the error."""
    command = find_command(request.command)
    if command is None:
        return None
    is_by_stamps = command.name == "revoke_by_stamped_headers"
    if not (is_by_stamps or (command.name in {"revoke", "terminate"} and request.arguments.get("stored"))):
        return None
    try:
        arguments = checked_arguments(command, request.arguments)
        if is_by_stamps:
            signal_number(arguments["signal"])
            return StampsRevoked(arguments["headers"], arguments["terminate"], arguments["signal"])
    except (BadArguments, ValueError):
        return None
    terminate = command.name == "terminate" or arguments["terminate"]
    return TasksCancelled(tuple(arguments["task_id"]), terminate, arguments["signal"])
