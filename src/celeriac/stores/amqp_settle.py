"""Verdicts carried out: acknowledged, given back to its place, or copied and acknowledged.

What is handed back to a classic queue takes its old place by the server's own means. A quorum queue counts such returns,
and RabbitMQ 4 drops a message after twenty of them, so there a copy goes to the end. A copy it is also wherever something
must be written down: an interrupted run, a delay, a burial. The copy of what was interrupted passes a backlog (`amqp_fronts`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from celeriac.model.errors import BackendUnavailable, BrokerUnavailable
from celeriac.model.history import after
from celeriac.model.message import Ack, Bury, Receipt, Release, Settled, Settlement, Verdict
from celeriac.stores.amqp_arrivals import Fate
from celeriac.stores.amqp_copies import Copies, Move
from celeriac.stores.amqp_dead import Burial
from celeriac.stores.amqp_held import Held, Lane, Table, acknowledge
from celeriac.stores.amqp_sort import Sorter
from celeriac.stores.faults import StoreFault, StoreRejected

log = logging.getLogger("celeriac.amqp")


class Settler:
    """Ends deliveries. Any thread."""

    def __init__(self, table: Table, sorter: Sorter, copies: Copies) -> None:
        self._table = table
        self._sorter = sorter
        self._copies = copies
        self.await_copies: Callable[[Sequence[Held]], object] = len
        """Returns when copies of these that are on their way are here, or soon in any case."""
        self.call_minder: Callable[[], object] = lambda: None
        """Has done what waits for the server."""

    def settle(self, settlements: Sequence[Settlement]) -> Settled:
        """Carry out verdicts; those of receipts that are not held are named. Raises StoreUnavailable, StoreRejected:
        then all are held as before, unless their connection is lost."""
        table = self._table
        if table.copies:
            self._await_copies(settlements)
        stale: list[Receipt] = []
        acked: list[Held] = []
        others: list[tuple[Held, Verdict]] = []
        back: list[Held] = []
        is_node = self._sorter.is_node
        if any(one.follow_ups or one.records for one in settlements):
            raise StoreRejected(
                "RabbitMQ commits neither records nor follow-ups: publish, write and settle in that order"
            )
        with table.lock:
            for settlement in settlements:
                receipt = settlement.receipt
                if receipt is None:
                    continue
                held = table.find(receipt)
                if held is None:
                    stale.append(receipt)
                    continue
                verdict = settlement.verdict
                if is_node and _is_plain(verdict):
                    held.is_given = held.is_secured = False
                    _count_start(held, verdict)
                    back.append(held)
                    continue
                table.remove(held)
                if type(verdict) is Ack:
                    acked.append(held)
                else:
                    others.append((held, verdict))
            if back:
                _keep(back)
        if back:
            self.call_minder()
        if others:
            others.sort(key=_taken)
            try:
                acked += self._conclude(others)
            except BaseException:
                with table.lock:
                    for held in (*acked, *(held for held, _ in others)):
                        table.restore(held)
                raise
        if acked:
            self._acknowledge(acked)
        if self._sorter.alone:
            with table.lock:
                self._sorter.next_alone()
            self.call_minder()
        return Settled(tuple(stale)) if stale else _SETTLED

    def _await_copies(self, settlements: Sequence[Settlement]) -> None:
        """A copy on its way must be in our hands, or it would come back to somebody when what it is a copy of is done."""
        with self._table.lock:
            found = [self._table.find(one.receipt) for one in settlements if one.receipt is not None]
            moving = [held for held in found if held is not None and held.copy]
        if moving:
            self.await_copies(moving)

    def hand_back(self, held: Sequence[Held]) -> None:
        """These were held and nobody wants them, which is no fault of theirs. Raises as `settle`."""
        self._end([(one, Release()) for one in held])

    def delay(self, held: Sequence[Held]) -> None:
        """These are not due: they go where delays are kept. Raises as `settle`."""
        self._end([(one, _LATER) for one in held])

    def do_without(self, fate: Fate, held: Held, why: Exception) -> bool:
        """What is not due and cannot be copied waits here. False if it should rather be tried again."""
        if fate is not Fate.DELAY or held.unsure or isinstance(why, (BrokerUnavailable, BackendUnavailable)):
            return False
        with self._table.lock:
            if self._table.held.get(held.key) is held:
                self._sorter.keep(held)
        told = "message %s of queue %s waits in this worker until it is due, since it cannot wait in the server: %s"
        log.warning(told, held.message.id, held.sub.feed.home, why, extra=_TROUBLE)
        return True

    def _end(self, held: Sequence[tuple[Held, Verdict]]) -> None:
        table = self._table
        with table.lock:
            mine = [(one, verdict) for one, verdict in held if table.held.get(one.key) is one]
            for one, _ in mine:
                table.remove(one)
        try:
            acked = self._conclude(mine)
        except BaseException:
            with table.lock:
                for one, verdict in mine:
                    table.restore(one)
                    if verdict is not _LATER and not one.is_given and not one.lane.is_over:
                        one.sub.feed.ready.append(one)
            raise
        if acked:
            self._acknowledge(acked)

    def _conclude(self, others: Sequence[tuple[Held, Verdict]]) -> list[Held]:
        """Publish the copies that verdicts need and give back the rest; what is left to acknowledge."""
        back: list[Held] = []
        moves: list[Move] = []
        for held, verdict in others:
            feed = held.sub.feed
            is_unchanged = verdict is not _LATER and verdict == _UNSTARTED and not held.needs_copy
            if is_unchanged and feed.kind == "classic" and not feed.is_hold:
                back.append(held)
            else:
                moves.append(_move(held, verdict, has_backlog=feed.home in self._table.backlogs))
        if moves:
            names = self._copies.move(moves)
            # Of which another copy counts, that one is somebody's; if it is not, this one comes again.
            back += [move.held for move, name in zip(moves, names, strict=True) if name is None]
            moves = [move for move, name in zip(moves, names, strict=True) if name is not None]
        if back:
            with self._table.lock:
                for held in back:
                    if not held.is_suspect:
                        self._table.note_returned(held)
            for lane, tags in _by_lane(back):
                # The end of a channel has given back what came on it.
                with suppress(*StoreFault):
                    lane.give_back(tags)
        return [move.held for move in moves]

    def _acknowledge(self, done: Sequence[Held]) -> None:
        with self._table.lock:
            self._table.note_done([held.trace for held in done])
        acknowledge([(held.lane, held.tag) for held in done])


_SETTLED = Settled()
_TROUBLE = {"action": "amqp_not_copied"}
_UNSTARTED = Release()
_LATER = Release()
"""Known by its identity: not back at once, but when it is due."""


def _is_plain(verdict: Verdict) -> bool:
    """Whether it may be delivered again at once, with no crash counted."""
    return isinstance(verdict, Release) and not verdict.crashed and verdict.after_s <= 0


def _count_start(held: Held, verdict: Verdict) -> None:
    """Update the run history of a delivery that stays in this process."""
    if isinstance(verdict, Release) and verdict.interruption:
        held.history, held.needs_copy = after(held.history, verdict.interruption), True


def _keep(back: list[Held]) -> None:
    """What a node hands back is the first that it gets when it wants more; if it does not, the minder gives it back to
    the server, which would only push it here again while the consumers stand."""
    for held in back:
        held.attempt += 1
        held.redelivered = True
        held.sub.feed.ready.append(held)
    for ready in {held.sub.feed.queue: held.sub.feed.ready for held in back}.values():
        in_turn = sorted(ready, key=lambda held: held.turn)
        ready.clear()
        ready.extend(in_turn)


def _taken(item: tuple[Held, Verdict]) -> int:
    return item[0].key


def _by_lane(held: Iterable[Held]) -> Iterable[tuple[Lane, list[int]]]:
    lanes: dict[int, tuple[Lane, list[int]]] = {}
    for one in held:
        found = lanes.get(id(one.lane))
        if found is None:
            found = lanes[id(one.lane)] = (one.lane, [])
        found[1].append(one.tag)
    return lanes.values()


def _move(held: Held, verdict: Verdict, has_backlog: bool) -> Move:
    crashes = held.crashes
    if isinstance(verdict, Bury):
        burial = Burial(
            verdict.reason, time.time(), crashes + verdict.crashed, verdict.parked, held.history * verdict.parked
        )
        return Move(held, crashes, burial=burial)
    if isinstance(verdict, Release):
        is_urgent = has_backlog and (held.is_suspect or held.needs_copy or bool(verdict.interruption))
        return Move(
            held, crashes + verdict.crashed, after_s=verdict.after_s, by_front=is_urgent, cause=verdict.interruption
        )
    return Move(held, crashes)
