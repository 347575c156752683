"""What one opened broker has claimed on a Redis server: steps of its holder, and what becomes of a step unanswered."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from celeriac.model.history import after
from celeriac.model.message import Ack, Bury, Delivery, Message, Receipt, Record, Release, Settled, Settlement
from celeriac.stores.faults import StoreFault, StoreRejected, StoreUnavailable
from celeriac.stores.redis_errors import ServerError, fault
from celeriac.stores.redis_keys import Keys, claim_tag
from celeriac.stores.redis_line import Line
from celeriac.stores.redis_publish import Publisher
from celeriac.stores.redis_results import RecordLayout
from celeriac.stores.redis_step import LOST, NO_WISH, Answer, Batch, Held, Holder, Inbox, Scripts, Wish, answer_of
from celeriac.wire.envelope import decode_envelope

STEP_S = 2.0
"""A step is short: a server that is silent for so long has a trouble, and the node must see it."""
_LIVES_MAX = 4
"""So many holders in a row that nobody knows any more mean that something else is wrong."""


class _Unsure(NamedTuple):
    """A step whose answer was lost."""

    holder: Holder
    number: int
    receipts: Sequence[Receipt]
    bare: Sequence[Settlement]
    batch: Batch


class Lost(NamedTuple):
    """A claim of a waiting connection whose answer was lost, or may still come to be."""

    holder: Holder
    slot: int
    number: int
    inbox: Inbox


class Claims:
    """The claims of one opened broker. Any thread; one step at a time.

    :param line: for steps
    :param layout: how records are written on this server; None where they are kept elsewhere
    """

    def __init__(
        self, line: Line, keys: Keys, scripts: Scripts, publisher: Publisher, layout: RecordLayout | None
    ) -> None:
        self._line = line
        self._keys = keys
        self._publisher = publisher
        self._layout = layout
        self._lock = threading.RLock()
        self._unsure: _Unsure | None = None
        self._done: dict[Receipt, bool] = {}
        """Receipts of an unanswered step that was carried out, and whether they were stale: until they are asked for."""
        self._done_bare: list[Settlement] = []
        self._parking: dict[str, tuple[Held, float]] = {}
        """By tag what was claimed before its time, and when that is."""
        self._lost: list[Lost] = []
        self._unwanted: dict[int | str, Held] = {}
        """Held, and to be put back with the next step: nobody has looked at them."""
        self._numbers = 0
        self._slots = 0
        self.scripts = scripts
        self.watcher = secrets.token_hex(8)
        """The name of this object as janitor."""
        self.holder = self._new_holder(0.0)
        self.troubles = 0
        """Grows whenever the server does not answer: connections that wait may be dead then, too."""
        line.on_connected(self.note_connected)

    def note_connected(self, _link: object) -> None:
        """A line has a new connection, perhaps to another server: those that wait may be at the old one."""
        self.troubles += 1

    # ---------------------------------------------------------------- holders

    def begin(self, lease_s: float) -> None:
        """Be a new holder."""
        with self._lock:
            self.holder = self._new_holder(lease_s)
            self._unsure = None
            self._done, self._done_bare = {}, []
            self._parking, self._lost, self._unwanted = {}, [], {}

    def leave(self) -> None:
        """Be no holder any more, if nothing is held. Raises StoreUnavailable."""
        with self._lock:
            if self.is_in_debt:
                self.step((), NO_WISH)
            holder = self.holder
            if holder.is_joined and not holder.held and self._unsure is None:
                self._line.run(
                    (("ZREM", self._keys.nodes, holder.name), ("UNLINK", self._keys.node(holder.name))),
                    self.bound_s,
                )
                holder.is_joined = False

    @property
    def bound_s(self) -> float:
        """On one step."""
        return min(STEP_S, self._line.address.timeout_s)

    def new_slot(self) -> int:
        """A number for a connection that claims, too."""
        with self._lock:
            self._slots += 1
            return self._slots

    def new_number(self) -> int:
        """A number for a request."""
        with self._lock:
            self._numbers += 1
            return self._numbers

    def lose(self, holder: Holder) -> None:
        """Others have taken back what this holder had: go on as another one."""
        with self._lock:
            if self.holder is holder:
                self.holder = self._new_holder(holder.lease_s)
                # What it had comes back to the queues without us.
                self._parking, self._lost, self._unwanted = {}, [], {}

    def _new_holder(self, lease_s: float) -> Holder:
        return Holder(secrets.token_hex(8), (1 + secrets.randbelow(1 << 30)) << 20, lease_s, self.watcher)

    # ---------------------------------------------------------------- steps

    def step(self, settlements: Sequence[Settlement], wish: Wish) -> Settled:
        """Settle and claim. Raises StoreUnavailable, StoreRejected; then nothing is done, or it is found out with the
        next step what was."""
        with self._lock:
            self._pay_debts()
            looked: dict[bytes, list[str]] = {}
            for _ in range(_LIVES_MAX):
                holder = self.holder
                stale: list[Receipt] = []
                batch = Batch(looked)
                receipts = self._fill(batch, settlements, stale)
                answer = self._ask(holder, batch, wish, receipts, settlements)
                if answer is None:
                    self.lose(holder)
                    continue
                if answer.unsure:
                    assert self._layout is not None  # the batch has records
                    batch.look_into(answer.unsure, self._layout.formats)
                    continue
                self._was_done(holder, receipts, batch)
                if answer.stale:
                    stale += [receipts[at - 1] for at in answer.stale if at <= len(receipts)]
                if self._done or self._done_bare:
                    asked = {settlement.receipt for settlement in settlements}
                    self._done = {receipt: was for receipt, was in self._done.items() if receipt not in asked}
                    self._done_bare = [settlement for settlement in self._done_bare if settlement not in settlements]
                got = self.absorb(holder, wish.queues, answer) if answer.envelopes else ()
                if answer.due:
                    self.note_due(wish.queues, answer)
                if batch.words:
                    self._publisher.exchanges.say(batch.words)
                return Settled(tuple(stale), tuple(got))
            raise StoreUnavailable(f"{self._line.link.where} forgot this process {_LIVES_MAX} times in a row")

    def _was_done(self, holder: Holder, receipts: Sequence[Receipt], batch: Batch) -> None:
        held = holder.held
        for receipt in receipts:
            held.pop(receipt.key, None)
        for key in batch.unwanted:
            held.pop(key, None)
            self._unwanted.pop(key, None)
        for tag in batch.parked:
            self._parking.pop(tag, None)

    def known_keys(self) -> list[str]:
        """The keys of all that this process knows it holds, as text."""
        parking = [tag.split(":", 3)[2] for tag in list(self._parking)]
        return [*map(str, list(self.holder.held)), *parking]

    @property
    def is_in_debt(self) -> bool:
        """Whether a step is to be made, whoever wants one: something must be put away, put back, or found out."""
        return bool(self._parking or self._lost or self._unwanted or self._unsure is not None)

    def _pay_debts(self) -> None:
        """Find out what became of what was not answered, and end what is half done."""
        if self._unsure is not None:
            self._resolve(self._unsure)
        while self._lost:
            lost = self._lost[-1]
            self.run(self._line, self.scripts.recover_command(lost.holder, lost.slot, lost.number, lost.inbox))
            self._lost.pop()

    def give_up(self, lost: Lost) -> None:
        """Whatever this claim brings goes back."""
        with self._lock:
            if lost.holder is self.holder:
                self._lost.append(lost)

    def _ask(
        self,
        holder: Holder,
        batch: Batch,
        wish: Wish,
        receipts: Sequence[Receipt],
        settlements: Sequence[Settlement],
    ) -> Answer | None:
        """One round trip; None if the holder is not known any more."""
        self._numbers += 1
        number = self._numbers
        declare = self._publisher.declare(batch.queues) if batch.queues else ()
        try:
            reply = self._line.run((*declare, self.scripts.step_command(holder, batch, wish, 0, number)), self.bound_s)[
                -1
            ]
        except StoreUnavailable as exc:
            self.troubles += 1
            if exc.maybe_done:
                bare = [s for s in settlements if s.receipt is None]
                self._unsure = _Unsure(holder, number, receipts, bare, batch)
            raise
        if type(reply) is ServerError:
            self.troubles += 1
            raise fault(reply, self._line.link.where)
        if reply == LOST:
            return None
        holder.is_joined = True
        return answer_of(reply)

    def _resolve(self, unsure: _Unsure) -> None:
        """Find out what became of a step that was not answered; what it claimed goes back."""
        reply = self.run(self._line, self.scripts.recover_command(unsure.holder, 0, unsure.number))
        was_done, told = reply
        if was_done:
            stale = {int(at) - 1 for at in told.split()}
            for at, receipt in enumerate(unsure.receipts):
                self._done[receipt] = at in stale
            self._done_bare += unsure.bare
            self._was_done(unsure.holder, unsure.receipts, unsure.batch)
        if not unsure.holder.is_joined:
            # The request may still be on its way, and make known a holder that nobody had heard of when it was asked
            # about. What it claims then comes back by itself, if nobody renews that lease.
            self.lose(unsure.holder)
        self._unsure = None

    def run(self, line: Line, command: Sequence[bytes | str | int]) -> Any:
        """One script of a holder. Raises StoreUnavailable, and what the server refuses."""
        try:
            (reply,) = line.run((command,), self.bound_s)
        except StoreUnavailable:
            self.troubles += 1
            raise
        if type(reply) is ServerError:
            raise fault(reply, line.link.where)
        return reply

    # ---------------------------------------------------------------- what is sent

    def _fill(self, batch: Batch, settlements: Sequence[Settlement], stale: list[Receipt]) -> list[Receipt]:
        """Say what the script is told; the receipts in it by their positions. Raises StoreRejected, BrokerRejected."""
        receipts: list[Receipt] = []
        held, tags, seen = self.holder.held, batch.tags, set()
        others: list[tuple[int, Settlement, Held]] = []
        for settlement in settlements:
            receipt = settlement.receipt
            position = 0
            if receipt is not None:
                key = receipt.key
                claim = held.get(key)
                if claim is None or claim.attempt != receipt.attempt or key in seen:
                    if self._done.get(receipt, True):
                        stale.append(receipt)
                    continue
                seen.add(key)
                tags.append(claim.tag)
                receipts.append(receipt)
                position = len(tags)
                if type(settlement.verdict) is not Ack:
                    others.append((position, settlement, claim))
            elif self._done_bare and settlement in self._done_bare:
                continue
            if settlement.records:
                self._add_records(batch, position, settlement.records)
            if settlement.follow_ups:
                self._add_follow_ups(batch, position, settlement.follow_ups)
        for claim in self._unwanted.values():
            tags.append(claim.tag)
            batch.others.append(
                (len(tags), "R", claim.step, claim.queue, 0, claim.attempt - 1, claim.crashes, claim.history)
            )
        parking = dict(self._parking)  # others may add to it
        batch.unwanted, batch.parked = tuple(self._unwanted), tuple(parking)
        for claim, due_at in parking.values():
            tags.append(claim.tag)
            batch.others.append((len(tags), "P", claim.step, claim.queue, due_at))
        if others:
            # The last one goes to the front last: what was claimed first comes first again.
            others.sort(key=_from_last)
            batch.others += [self._verdict(*one) for one in others]
        return receipts

    def _verdict(self, position: int, settlement: Settlement, claim: Held) -> tuple[object, ...]:
        verdict = settlement.verdict
        if isinstance(verdict, Release):
            if verdict.after_s > 0:
                self._publisher.note_due(claim.queue, time.time() + verdict.after_s)
            crashes = claim.crashes + verdict.crashed
            history = after(claim.history, verdict.interruption)
            return position, "R", claim.step, claim.queue, verdict.after_s, claim.attempt, crashes, history
        assert isinstance(verdict, Bury)
        crashes = claim.crashes + verdict.crashed
        parked = 1 if verdict.parked else 0
        return (
            position, "B", claim.step, claim.queue, claim.id, claim.task, verdict.reason, parked, claim.attempt, crashes
        )  # fmt: skip

    def _add_records(self, batch: Batch, position: int, records: Sequence[Record]) -> None:
        if self._layout is None:
            raise StoreRejected("records are kept on another server: write them to the backend itself")
        for record in records:
            batch.add_record(position, *self._layout.args(record))

    def _add_follow_ups(self, batch: Batch, position: int, messages: Sequence[Message]) -> None:
        spread = self._publisher.exchanges.spread(messages)
        batch.words += spread.words
        for message in spread.messages:
            batch.queues.add(message.queue)
            batch.follow_ups += (position, *self._publisher.placed(message))

    # ---------------------------------------------------------------- what came

    def absorb(self, holder: Holder, queues: Sequence[str], answer: Answer) -> list[Delivery]:
        """The deliveries of a claim, which this process holds from now on; none if the holder is not ours any more."""
        if holder is not self.holder:
            return []
        held, name, key = holder.held, holder.name, answer.first_key
        runs, envelopes, at = answer.runs, answer.envelopes, 0
        scored_at = time.monotonic()
        deliveries: list[Delivery] = []
        for run in range(0, len(runs), 3):
            step, queue = runs[run], queues[runs[run + 1] - 1]
            for raw in envelopes[at : at + runs[run + 2]]:
                key += 1
                at += 1
                message, attempts, crashes, history, _, _ = decode_envelope(raw, queue)
                claim = Held(
                    claim_tag(name, key, step, queue),
                    attempts + 1,
                    step,
                    queue,
                    message.id,
                    message.task,
                    crashes,
                    history,
                    scored_at,
                )
                if message.eta_at is not None and message.eta_at > answer.now:
                    # Only its body says so, which no script reads.
                    self._parking[claim.tag] = claim, message.eta_at
                    self._publisher.note_due(queue, message.eta_at)
                    continue
                held[key] = claim
                deliveries.append(
                    Delivery(
                        message,
                        Receipt(key, attempts + 1),
                        crashes,
                        attempts > 0,
                        at in answer.cancelled,
                        False,
                        history,
                    )
                )
        holder.base = max(holder.base, key)
        return deliveries

    def note_due(self, queues: Sequence[str], answer: Answer) -> None:
        """What becomes due next, as the server sees it."""
        skew_s = time.time() - answer.now
        for at in range(0, len(answer.due), 2):
            if answer.due[at] > 0:
                self._publisher.note_due(queues[int(answer.due[at]) - 1], float(answer.due[at + 1]) + skew_s)

    def hand_back(self, deliveries: Sequence[Delivery]) -> None:
        """Put back what nobody has looked at; it counts as not delivered. If the server is away, with the next step."""
        if not deliveries:
            return
        with self._lock:
            held = self.holder.held
            # The last one goes to the front last.
            for one in sorted(deliveries, key=lambda one: -int(one.receipt.key)):
                claim = held.get(one.receipt.key)
                if claim is not None and claim.attempt == one.receipt.attempt:
                    self._unwanted[one.receipt.key] = claim
            with suppress(*StoreFault):
                self.step((), NO_WISH)


def _from_last(one: tuple[int, Settlement, Held]) -> int:
    receipt = one[1].receipt
    assert receipt is not None
    return -int(receipt.key)
