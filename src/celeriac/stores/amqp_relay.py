"""Hold queues: what this node has for long, or must not lose the count of, lies in a queue of its own.

A server closes the channel of whoever holds a delivery for too long, and it does not count how often a delivery ended with
the death of its holder. Both end with a relay: a copy goes to a durable queue that only this node consumes, and when the
copy is here the original is acknowledged. The hold queue has a short time to live and hands what outlives it to the task
queue: so when this node dies, its work is back within that time, and the marks of each copy tell whether it was running.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

from celeriac.model.errors import BrokerRejected, BrokerUnavailable, DecodeError, EncodeError
from celeriac.stores.amqp_arrivals import Fate, hold_name
from celeriac.stores.amqp_channel import AmqpChannel, Heard
from celeriac.stores.amqp_copies import Copies, Move
from celeriac.stores.amqp_doubles import Doubles
from celeriac.stores.amqp_errors import ChannelRefused, lost
from celeriac.stores.amqp_held import Held, Table
from celeriac.stores.amqp_holds import Holds
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_publisher import Unroutable
from celeriac.stores.amqp_settle import Settler
from celeriac.stores.amqp_sort import Sorter
from celeriac.stores.faults import StoreFault, StoreUnavailable
from celeriac.wire.amqp import methods, replies

log = logging.getLogger("celeriac.amqp")

_BATCH = 200
_STUCK = {"action": "amqp_not_copied"}
_DISCARDED = "A duplicate message of task %.255r with id %.255r is discarded"
_COPY_S = 2.0
_TURN_S = 5.0
"""So long the node waits for another thread that copies."""
_DEAD_S = 1.5
"""Who has not come back to its hold queue so long after others got what was in it is dead."""
_COPY_LOOK_S = 0.05
"""Somebody else may take in what is waited for."""


class Relay:
    """Moves what is held to hold queues, and carries out what else waits for the server. One thread at a time."""

    def __init__(
        self,
        link: AmqpLink,
        table: Table,
        sorter: Sorter,
        copies: Copies,
        settler: Settler,
        doubles: Doubles,
        holds: Holds,
    ) -> None:
        self.holds = holds
        self._link = link
        self._table = table
        self._sorter = sorter
        self._copies = copies
        self._settler = settler
        self._doubles = doubles
        self._working = threading.RLock()
        self._batch = _BATCH
        self._asking: AmqpChannel | None = None
        self.missing: list[Held] = []
        """Whose former holders do not answer for their hold queues now."""

    # ---------------------------------------------------------------- what waits for the server

    def work(self) -> None:
        """Carry out what waits: early messages are delayed, doubtful ones asked about. Raises
        StoreFault; what could not be done waits on. One that is at fault for all is found, and does without."""
        to_do = self._sorter.to_do
        while to_do:
            with self._working, self._table.lock:
                batch = [to_do.popleft() for _ in range(min(len(to_do), self._batch))]
                batch = [(fate, held) for fate, held in batch if self._table.held.get(held.key) is held]
            try:
                self._work(batch)
            except BaseException as exc:
                is_refused = isinstance(exc, Exception) and not isinstance(exc, BrokerUnavailable)
                if len(batch) == 1 and isinstance(exc, Exception) and self._settler.do_without(*batch[0], exc):
                    continue
                self._put_back(batch)
                self._batch = 1
                if not is_refused or len(batch) <= 1:
                    raise
        self._batch = _BATCH

    def _put_back(self, batch: Sequence[tuple[Fate, Held]]) -> None:
        """To the front; what failed alone comes after the others."""
        to_do = self._sorter.to_do
        with self._table.lock:
            left = [(fate, held) for fate, held in batch if not held.is_given and held not in held.sub.feed.ready]
            if len(batch) == 1:
                to_do.extend(left)
            else:
                to_do.extendleft(reversed(left))

    def _work(self, batch: list[tuple[Fate, Held]]) -> None:
        """What is done is taken out of the batch."""
        unsure = [(fate, held) for fate, held in batch if held.unsure]
        if unsure:
            answers = self._doubles.claim([held.identity for _, held in unsure])
            with self._table.lock:
                for (fate, held), yes in zip(unsure, answers, strict=True):
                    self._sorter.is_single(fate, held, yes)
            for (_, held), yes in zip(unsure, answers, strict=True):
                if not yes:
                    log.info(_DISCARDED, held.message.task, held.message.id, extra={"action": "amqp_duplicate"})
            batch[:] = [item for item in batch if item not in unsure]
        for item in [(fate, held) for fate, held in batch if held.holder and fate is not Fate.DELAY]:
            self._look_after(item[1])
            batch.remove(item)
        early = [held for fate, held in batch if fate is Fate.DELAY]
        if early:
            self._settler.delay(early)
            batch[:] = [item for item in batch if item[0] is not Fate.DELAY]

    def _look_after(self, held: Held) -> None:
        """Whether who ran it is dead: one that lives consumes its hold queue again soon after a loss."""
        lives = self._is_consumed(hold_name(held.holder, held.sub.feed.home))
        if not lives and time.monotonic() - held.came_at < _DEAD_S:
            self.missing.append(held)
            return
        with self._table.lock:
            self._sorter.is_dead(held, not lives)

    def _is_consumed(self, queue: str) -> bool:
        channel = self._asking
        if channel is None or not channel.is_open:
            channel = self._asking = self._link.open_channel(_ignore)
        try:
            reply = channel.call(methods.queue_inspect(channel.number, queue), replies.QUEUE_DECLARE_OK)
        except ChannelRefused:
            return False
        declared = replies.read_method(reply)  # type: ignore[arg-type]
        return isinstance(declared, replies.DeclareOk) and declared.consumers > 0

    def ask_again(self) -> bool:
        """Whether there are holders of which nobody knows yet whether they are dead; they are asked about anew."""
        missing, self.missing = self.missing, []
        if missing:
            with self._table.lock:
                self._sorter.to_do.extend((Fate.ALONE, held) for held in missing)
        return bool(missing)

    # ---------------------------------------------------------------- relays

    def secure(self, suspects: Sequence[Held]) -> None:
        """Return when these lie in the hold queue, marked as running, as far as they can; one of which somebody has claimed
        another copy meanwhile is dropped. Raises StoreFault."""
        for one in suspects:
            one.is_secured = True
        if not self._working.acquire(timeout=_TURN_S):
            raise lost(f"{self._link.where} is slow with other copies", maybe_done=False)
        try:
            # A death between copy and acknowledgement leaves two: the latter is not to wait behind others in the server.
            for lane in {one.lane for one in suspects}:
                lane.sync()
            # One may be on its way there as one that waits.
            self.await_copies(suspects)
            self.move([one for one in suspects if not one.is_running], is_running=True)
            self.await_copies([*suspects, *self.shelter()])
        finally:
            self._working.release()
        left = [one for one in suspects if not one.is_running and not one.copy and one.key in self._table.held]
        answers = self._doubles.claim([one.identity for one in left]) if left else []
        with self._table.lock:
            for one, is_ours in zip(left, answers, strict=True):
                if not is_ours and one.key in self._table.held:
                    self._sorter.drop(one)

    def shelter(self) -> list[Held]:
        """Relay what is exposed, and return it. Raises StoreFault: then it is relayed when it is old."""
        sorter = self._sorter
        with self._working:
            with self._table.lock:
                exposed = [
                    (held, lane) for held, lane in sorter.exposed if held.lane is lane and held.key in self._table.held
                ]
                sorter.exposed = [(held, lane) for held, lane in exposed if held.unsure]
                sure = [held for held, _ in exposed if not held.unsure]
            self.move(sure, is_running=False)
        return sure

    def move(self, held: Sequence[Held], is_running: bool) -> None:
        """Send copies of these to the hold queue; they are held as before until the copy is here. Raises StoreFault; but
        what alone is refused stays where it is."""
        with self._working:
            try:
                self._move(held, is_running)
            except (BrokerRejected, EncodeError, DecodeError) as exc:
                if isinstance(exc, Unroutable):
                    raise
                if len(held) > 1:
                    for one in held:
                        self.move([one], is_running)
                elif held:
                    held[0].is_stuck = True
                    log.warning("message %s stays on its first delivery: %s", held[0].message.id, exc, extra=_STUCK)

    def _move(self, wanted: Sequence[Held], is_running: bool) -> None:
        table = self._table
        held = [one for one in wanted if not one.copy and not one.is_stuck and self.holds.has(one)]
        moves = [
            Move(one, _proven_crashes(one), is_running or one.is_secured, to=self.holds.name(one.sub.feed.home))
            for one in held
        ]
        if not moves:
            return
        names = self._copies.names(moves)
        with table.lock:
            for at, one in enumerate(held):
                name = names[at]
                if name is None or table.held.get(one.key) is not one:
                    names[at] = None
                    continue
                one.copy = name
                table.copies[name] = one.key
                table.unconfirmed[name] = None
        sent = [name for name in names if name is not None]
        try:
            self._copies.send(moves, names)
        except BaseException as exc:
            self.holds.doubt({move.to for move in moves})
            with table.lock:
                self._give_up(held, sent, isinstance(exc, StoreUnavailable) and exc.maybe_done)
            raise
        if sent:
            self.holds.note_stored({move.to for move, name in zip(moves, names, strict=True) if name is not None})
        self._stored(sent)

    def _stored(self, sent: Sequence[str]) -> None:
        """The server has confirmed the copies of these names."""
        table = self._table
        with table.lock:
            formers = [former for name in sent if (former := table.unconfirmed.pop(name, None)) is not None]
        # First the original is gone, then the copy may run: who has run it and loses the connection leaves nothing behind.
        for lane, tag in formers:
            with suppress(*StoreFault):
                lane.acknowledge([tag])

    def await_copies(self, held: Sequence[Held], wait_s: float = _COPY_S) -> None:
        """Return when the copies of these are here, or when that takes too long: they count when they come. Raises
        StoreUnavailable."""
        deadline = time.monotonic() + wait_s
        while True:
            with self._table.lock:
                self.holds.absorb()
                if not any(one.copy in self._table.copies for one in held):
                    return
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                return
            self._link.pump(min(left_s, _COPY_LOOK_S))

    def await_moved(self, wait_s: float) -> None:
        """Return when all that is on its way to a hold queue is here: who leaves before leaves both behind, the copy and
        what it is a copy of. What does not come in time is left to the hold queue alone. Raises StoreUnavailable."""
        table = self._table
        with table.lock:
            moving = [held for held in table.held.values() if held.copy]
        if not moving:
            return
        self.await_copies(moving, wait_s)
        with table.lock:
            for held in moving:
                if held.copy in table.copies and held.copy not in table.unconfirmed:
                    del table.copies[held.copy]
                    held.copy = ""
                    self._sorter.drop(held)

    def unwanted(self) -> list[Held]:
        """What is in hold queues and nobody was given: left there, it would come back as if somebody had died with it."""
        with self._table.lock:
            self.holds.absorb()
            return [held for held in self._table.held.values() if held.sub.feed.is_hold and not held.is_given]

    def _give_up(self, held: Sequence[Held], sent: Sequence[str], is_maybe_there: bool) -> None:
        """The copies were not confirmed: the originals stay what counts, and a copy that comes is dropped."""
        table = self._table
        for name in sent:
            former = table.unconfirmed.pop(name, None)
            if former is not None:
                self._sorter.done.append(former)
            elif name in table.copies:
                del table.copies[name]
                if is_maybe_there:
                    table.orphans.add(name)
        for one in held:
            if one.copy in sent:
                one.copy = ""

    # ---------------------------------------------------------------- hold queues

    def resume(self) -> None:
        """After the connection was lost: consume the hold queues again, for what is in them is ours. Raises StoreFault."""
        with self._working:
            self.holds.resume()

    def leave(self) -> None:
        """As `Holds.leave`."""
        with self._working:
            self.holds.leave()

    def old(self, before: float) -> list[Held]:
        """What came here before then (monotonic) and is not on its way already, the oldest first."""
        found: list[Held] = []
        with self._table.lock:
            for held in self._table.held.values():
                if held.came_at > before:
                    break
                if not held.copy and not held.holder and not held.is_stuck:
                    found.append(held)
        return found


def _proven_crashes(held: Held) -> int:
    """Without that of a holder who may be alive."""
    return held.marks.crashes if held.holder else held.crashes


def _ignore(event: Heard) -> None:
    """Nothing comes unasked on a channel that only asks."""
