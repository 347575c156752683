"""A node's side of its broker: it listens, hears, and says what runs; a thread of its own minds what it holds."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from celeriac.model.errors import BrokerUnavailable, ImproperlyConfigured, OperationalError
from celeriac.stores.amqp_errors import copy_of
from celeriac.stores.amqp_fronts import LOOK_S, Fronts
from celeriac.stores.amqp_held import Held
from celeriac.stores.amqp_intake import Intake
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_minder import Minder
from celeriac.stores.amqp_relay import Relay
from celeriac.stores.amqp_settle import Settler
from celeriac.stores.amqp_sort import Sorter
from celeriac.stores.amqp_state import AmqpState
from celeriac.stores.faults import StoreFault

log = logging.getLogger("celeriac.amqp")

_UNWANTED_S = 0.08
"""So long a delivery that nobody takes is kept: a short task may end meanwhile."""
_BUSY_S = 0.25
"""How often is looked whether something that was settled has made room for what nobody wants."""
_EACH_S = 1.0
_ASK_S = 0.25
"""How often is looked whether a holder that is missing comes back."""
_PATIENCE_S = 1.0
_UNSECURED_S = 5.0
"""After a copy was not taken, suspects run without one for so long: each try may hold up the node for seconds."""


class NodeSide:
    """What a node that listens has beside its broker. `listen`, `heard`, `take` and `secure` are called on the node's
    thread, the rest on any."""

    def __init__(
        self,
        send: AmqpLink,
        sorter: Sorter,
        intake: Intake,
        fronts: Fronts,
        relay: Relay,
        settler: Settler,
        state: AmqpState,
    ) -> None:
        self._work = intake.link
        self._send = send
        self._table = sorter.table
        self._sorter = sorter
        self._intake = intake
        self._fronts = fronts
        self._relay = relay
        self._settler = settler
        self._state = state
        self.relay_s = 20.0
        self.running_s = 5.0
        self.queues: tuple[str, ...] = ()
        """Which it listens to, or has."""
        self.is_listening = False
        self._idle_at = 0.0
        """Monotonic; since when nobody listens or takes."""
        self._running: frozenset[int] = frozenset()
        self._pauses_at = self._secures_at = 0.0
        self._minder: Minder | None = None

    # ---------------------------------------------------------------- the node's thread

    def listen(self, queues: Sequence[str]) -> int | None:
        """From now on the server pushes; the descriptor of the connection. No queues: stop for a moment."""
        if not queues:
            self.is_listening = self._work.attended = False
            self._idle_at = time.monotonic()
            self.call_minder()
            return None
        self._sorter.is_node = True
        self._work.patience.grows = self._send.patience.grows = True
        if self.queues != tuple(queues):
            gone = [queue for queue in self.queues if queue not in queues]
            self.queues = tuple(queues)
            if gone:
                self._settler.hand_back(self._intake.take_surplus(gone))
        if self._minder is None:
            self._minder = Minder(self._tend)
            self._minder.start()
        self.is_listening = self._work.attended = True
        # Who cannot be heard now is told so when it takes.
        with suppress(*StoreFault):
            if self._is_unheard():
                self._intake.take(self.queues, 0, 1)
        return self._work.fileno()

    def _is_unheard(self) -> bool:
        feeds = self._intake.feeds
        return not any(queue in feeds and feeds[queue].sub is not None for queue in self.queues)

    def heard(self) -> bool:
        """Read what came; `take` gives it."""
        with suppress(*StoreFault):
            self._work.pump(0.0, attending=True)
        self._take_in()
        return self._intake.is_waiting or not self._work.is_open

    def _take_in(self) -> None:
        """What came to the hold queues is looked at, too: their originals can be acknowledged."""
        holds = self._relay.holds
        if holds.lane is not None and holds.lane.incoming:
            with self._table.lock:
                holds.absorb()
            with suppress(*StoreFault):
                self._intake.finish()
        if self._sorter.to_do or self._sorter.exposed:
            self.call_minder()

    def take(self, queues: Sequence[str], limit: int, deadline: float, is_over: Callable[[], bool]) -> list[Held]:
        """What came, up to `limit`; wait for it until `deadline`. Raises StoreFault."""
        if not self._work.is_open:
            # The minder connects again; the node has better things to do than to wait for that.
            self.call_minder()
            fault = self._sorter.fault
            raise BrokerUnavailable("the connection to RabbitMQ is lost") if fault is None else copy_of(fault)
        if not self._intake.is_waiting:
            self._work.pump(0.0)
        self._idle_at = 0.0
        try:
            while True:
                held = self._intake.take(queues, limit)
                self._take_in()
                left_s = deadline - time.monotonic()
                if held or left_s <= 0 or is_over():
                    return held
                due_at = self._sorter.next_due_at
                patience_s = _PATIENCE_S if due_at is None else max(0.001, due_at - time.time())
                attended, self._work.attended = self._work.attended, False
                try:
                    self._work.pump(min(left_s, patience_s))
                finally:
                    self._work.attended = attended
        finally:
            if not self.is_listening:
                self._idle_at = time.monotonic()

    def secure(self, suspects: Sequence[Held]) -> None:
        """Have these marked as running. Where the server takes no copy they run without: in an alarm, to work off what it
        holds is what ends it."""
        if self._send.is_blocked or time.monotonic() < self._secures_at:
            return
        attended, self._work.attended = self._work.attended, False
        try:
            self._relay.secure(suspects)
            self._intake.finish()
        except (OperationalError, ImproperlyConfigured) as exc:
            if self._work.is_open:
                self._secures_at = time.monotonic() + _UNSECURED_S
                told = "tasks that were delivered before run, but if one ends this node now, that is not counted: %s"
                log.warning(told, exc, extra={"action": "amqp_not_secured"})
        finally:
            self._work.attended = attended
        if self._intake.is_waiting:
            self._work.ring()

    # ---------------------------------------------------------------- the keeper's thread

    def note_running(self, keys: Sequence[int]) -> None:
        """These messages are in a body, and no others: what is held in a hold queue, or has been here for a while, is
        marked so. Raises StoreFault."""
        self._running = running = frozenset(keys)
        with self._table.lock:
            over = [
                held
                for held in self._table.held.values()
                if held.is_running and not held.is_secured and held.is_given and held.key not in running
            ]
        late = self._unmarked()
        for moved, is_running in ((over, False), (late, True)):
            if moved:
                self._relay.move(moved, is_running=is_running)
        if late or over:
            self._relay.await_copies([*late, *over])
            self._intake.finish()

    def _unmarked(self) -> list[Held]:
        """What is in a body, and has been here for a while, and is not marked so."""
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
            and (held.sub.feed.is_hold or held.came_at <= before)
        ]

    # ---------------------------------------------------------------- the minder's thread

    def call_minder(self) -> None:
        """Have the minder look now."""
        if self._minder is not None:
            self._minder.call()

    @property
    def has_minder(self) -> bool:
        """Whether a thread does what waits for the server."""
        return self._minder is not None

    def stop(self) -> None:
        """End the minder. Idempotent."""
        minder, self._minder = self._minder, None
        if minder is not None:
            minder.stop()
        self._work.attended = False
        self.is_listening = False
        self.queues = ()

    def _tend(self) -> float:
        """One round of the minder; in how many seconds the next one is due. Raises what the first of its steps raised;
        the others are done all the same."""
        self._send.beat()
        self._work.beat()
        fault: BaseException | None = None
        pause_s = _EACH_S
        steps: tuple[Callable[[], float | None], ...] = (
            self._come_back,
            self._settle_what_came,
            self._look_ahead,
            self._ask,
            self._relay_old,
            self._look_at_pauses,
            self._intake.finish,
            self._hand_back,
        )
        for step in steps:
            try:
                pause_s = step() or pause_s
            except Exception as exc:  # noqa: BLE001 - what is wrong with one message or queue must not stop the others
                fault = fault or exc
                if not self._work.is_open:
                    break
        if fault is not None:
            raise fault
        if self._relay.missing:
            return min(pause_s, _ASK_S)
        return min(pause_s, LOOK_S) if self._table.held else pause_s

    def _look_ahead(self) -> None:
        # What nobody wants is kept only as long as others have work.
        is_keeping = 0 < self._idle_at < time.monotonic() - _UNWANTED_S and any(self._table.ready.values())
        self._fronts.look(self.queues, _UNWANTED_S if is_keeping else LOOK_S)

    def _ask(self) -> None:
        self._relay.ask_again()
        self._relay.work()
        self._relay.shelter()

    def _come_back(self) -> None:
        """Be connected, and consume; also what is in the hold queues."""
        was_open = self._work.is_open
        if not was_open:
            self._work.open()
        self._relay.resume()
        if self.is_listening and self._is_unheard():
            self._intake.take(self.queues, 0, 1)
        if not was_open:
            self._work.ring()

    def _settle_what_came(self) -> None:
        with self._table.lock:
            self._intake.absorb()
            self._relay.holds.absorb()
            self._sorter.next_alone()
        self._intake.finish()
        for lane in (*self._intake.lanes, self._relay.holds.lane):
            if lane is not None:
                lane.flush()

    def _relay_old(self) -> None:
        late = self._unmarked()
        if late:
            self._relay.move(late, is_running=True)
        old = self._relay.old(time.monotonic() - self.relay_s)
        running = [held for held in old if held.is_running or held.key in self._running]
        waiting = [held for held in old if not (held.is_running or held.key in self._running)]
        if running:
            self._relay.move(running, is_running=True)
        if waiting:
            self._relay.move(waiting, is_running=False)

    def _look_at_pauses(self) -> None:
        """Queues that are paused have no consumers, and what is here of them goes back."""
        if not self._state.keeps or time.monotonic() < self._pauses_at:
            return
        self._pauses_at = time.monotonic() + _EACH_S
        before, self._intake.paused = self._intake.paused, self._state.paused(self.queues)
        if self._intake.paused:
            self._settler.hand_back(self._intake.take_surplus(sorted(self._intake.paused)))
        if before - self._intake.paused:
            if self.is_listening:
                self._intake.take(self.queues, 0, 1)
            self._work.ring()

    def _hand_back(self) -> float:
        """What nobody takes goes back, and no more comes, since others may be free; when to look again."""
        intake = self._intake
        strays = [
            queue for queue, feed in list(intake.feeds.items()) if (feed.ready or feed.sub) and queue not in self.queues
        ]
        if strays:
            # It was on its way when its queue was given up.
            self._settler.hand_back(intake.take_surplus(strays))
        idle_at = self._idle_at
        if not idle_at or self.is_listening:
            if self.is_listening and intake.is_waiting:
                self._work.ring()
            return _EACH_S
        left_s = idle_at + _UNWANTED_S - time.monotonic()
        if left_s > 0:
            return left_s
        if not intake.has_surplus:
            return _BUSY_S
        self._settler.hand_back(intake.take_surplus(keeps=True))
        # What was on its way comes all the same.
        return _UNWANTED_S
