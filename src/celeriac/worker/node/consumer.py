"""The node's line to its broker: gathers settlements, keeps the wish for more, commits both together.

What could not be committed stays here and is tried again; what became stale is dropped, and said so.

What a node hears of its line to the broker.
"""

from __future__ import annotations

import selectors
import time
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Any, NamedTuple, Protocol, Union

from msgspec import Struct

from celeriac.model.errors import BackendRejected, BrokerRejected, ImproperlyConfigured, OperationalError
from celeriac.model.message import Ack, Bury, Claim, Delivery, Receipt, Settled, Settlement
from celeriac.model.ports import Backend, Broker, Clock, Kv
from celeriac.model.server import Deduplicating, Fenced, Securing
from celeriac.worker.log import tasks


class Arrived(Struct, frozen=True, gc=False):
    """Deliveries for the node; answers its wish."""

    deliveries: tuple[Delivery, ...]


class Committed(Struct, frozen=True, gc=False):
    """What became of the settlements that asked for it, and of what was to be secured."""

    done: tuple[Receipt, ...]
    stale: tuple[Receipt, ...]


LinkNews = Union[Arrived, Committed]


class Trouble(Protocol):
    """Who is told about the broker's troubles."""

    def __call__(self, action: str, text: str, **fields: Any) -> None:
        """Say it, under a stable name."""
        ...


class Commit(NamedTuple):
    """What became of settlements."""

    settled: Settled
    left: tuple[Settlement, ...] = ()
    """Not committed: to be tried again."""
    fault: Exception | None = None
    """Why."""
    is_away: bool = False
    """The store did not answer; else it answered, and refused those."""


_RETRY_FIRST_S = 0.05
_RETRY_MAX_S = 1.0
_LAST_COMMIT_S = 4.0  # less than the main process waits beyond the grace period
_LAST_COMMIT_PAUSE_S = 0.05
_ASIDE_S = 1.0
"""How often is tried again what the store refuses while it takes everything else."""
_LOOK_S = 0.05
"""How often a hungry node looks for messages whose senders could not ring."""
_NO_BELL = (
    f"there is no doorbell, so new tasks are looked for each {_LOOK_S * 1000:.0f} ms: a bell takes an open file per queue "
    "(see ulimit -Hn), and a private directory below $XDG_RUNTIME_DIR or /tmp"
)


AWAY = (OperationalError, ImproperlyConfigured)
"""What a worker that was connected once waits out. Also what only a person can mend (a directory that was moved, a file
that may not be written): they will, and what is held here would be lost with this process."""


def _log_dropped(settlements: Sequence[Settlement], reason: str) -> None:
    """Log each outcome among settlements that are not committed."""
    for one in settlements:
        if one.head is not None and not (isinstance(one.verdict, Bury) and one.verdict.parked):
            tasks.outcome_dropped(one.head, reason)


class Committer:
    """Carries settlements to broker and backend: one transaction where they share a store, else records first
    and the acknowledgement last. Follow-ups go with the acknowledgement if the broker can do that, else before the records."""

    def __init__(self, broker: Broker, backend: Backend | None, trouble: Trouble) -> None:
        self._broker = broker
        self._backend = backend
        self._trouble = trouble
        facts = broker.facts
        self._fenced = broker if isinstance(broker, Fenced) and not facts.atomic_commit else None
        self._one_step = facts.atomic_commit and (backend is None or backend.facts.store_id == facts.store_id)
        self._sends_with_ack = facts.atomic_commit or facts.atomic_follow_ups
        self._deduplicating = broker if isinstance(broker, Deduplicating) else None
        self.claims = facts.claims_in_settle
        self.pushes = facts.lease == "connection"
        self._published: dict[int, Settlement] = {}
        """By identity those whose follow-ups are published and the rest is not committed: not to do it again."""

    def commit(self, settlements: Sequence[Settlement], claim: Claim | None) -> Commit:
        """Commit all, but what the store refuses even as a dead letter; then delete what nobody needs any more. Raises one of
        `AWAY` when nothing, or not all of it, could be committed."""
        try:
            one_step = self._one_step
            settled = self._broker.settle(settlements, claim) if one_step else self._in_order(settlements, claim)
        except (BrokerRejected, BackendRejected) as exc:
            if len(settlements) == 1 and claim is None:
                return self._alone(settlements[0], exc)
            return self._one_by_one(settlements, claim)
        if settled.stale:
            _log_dropped([one for one in settlements if one.receipt in settled.stale], tasks.LEASE_LOST)
        passing = [one for one in settlements if one.passed]
        if passing:
            self._forget(passing, settled)
        return Commit(settled)

    def _forget(self, passing: Sequence[Settlement], settled: Settled) -> None:
        """Delete what these have passed. Where that fails, or this process is killed before it, the keys go when their time is
        over."""
        acked = [one for one in passing if type(one.verdict) is Ack and one.receipt not in settled.stale]
        keys = [key for one in acked for key in one.passed]
        store: object = self._backend
        if keys and isinstance(store, Kv):
            with suppress(*AWAY):
                store.delete_many(keys)

    def _one_by_one(self, settlements: Sequence[Settlement], claim: Claim | None) -> Commit:
        """Something among them was refused: the others are committed without it."""
        stale: list[Receipt] = []
        refused: list[Settlement] = []
        fault: Exception | None = None
        for at, settlement in enumerate(settlements):
            try:
                done = self.commit((settlement,), None)
            except AWAY as exc:
                # What is committed must be told: tried again, it would be taken for lost.
                return Commit(Settled(tuple(stale)), (*refused, *settlements[at:]), exc, is_away=True)
            stale.extend(done.settled.stale)
            refused.extend(done.left)
            fault = done.fault or fault
        try:
            deliveries = () if claim is None else self._broker.settle((), claim).deliveries
        except AWAY as exc:
            return Commit(Settled(tuple(stale)), tuple(refused), exc, is_away=True)
        return Commit(Settled(tuple(stale), deliveries), tuple(refused), fault)

    def _in_order(self, settlements: Sequence[Settlement], claim: Claim | None) -> Settled:
        """Commit in several steps, of which the acknowledgement is the last."""
        lost = self._lost(settlements)
        if lost:
            # Somebody else has them by now: nothing of theirs is to be seen.
            for one in settlements:
                if one.receipt in lost:
                    self._published.pop(id(one), None)
            settlements = [one for one in settlements if one.receipt not in lost]
        for settlement in () if self._sends_with_ack else settlements:
            if settlement.follow_ups and id(settlement) not in self._published:
                if self._deduplicating is None or settlement.receipt is None:
                    self._broker.publish(settlement.follow_ups)
                else:
                    self._deduplicating.publish_follow_ups(settlement.receipt, settlement.follow_ups)
                self._published[id(settlement)] = settlement
        records = [record for settlement in settlements for record in settlement.records]
        if records and self._backend is not None:
            self._backend.write(records)
        if self._sends_with_ack:
            bare = [
                Settlement(s.receipt, s.verdict, (), s.follow_ups) for s in settlements if s.receipt or s.follow_ups
            ]
        else:
            bare = [Settlement(s.receipt, s.verdict) for s in settlements if s.receipt is not None]
        settled = self._broker.settle(bare, claim)
        for settlement in settlements:
            self._published.pop(id(settlement), None)
        return Settled((*lost, *settled.stale), settled.deliveries) if lost else settled

    def _alone(self, settlement: Settlement, exc: OperationalError) -> Commit:
        """One that was refused by itself: without what it carries, or left."""
        try:
            settled = self._without_payload(settlement, exc)
        except (BrokerRejected, BackendRejected) as still:
            return Commit(Settled(), (settlement,), still)
        self._published.pop(id(settlement), None)
        return Commit(settled)

    def _lost(self, settlements: Sequence[Settlement]) -> tuple[Receipt, ...]:
        """Receipts that are known to be lost, where that can be known before anything is written."""
        fenced = self._fenced
        if fenced is None or not any(one.records or one.follow_ups for one in settlements):
            return ()
        return tuple(fenced.stale([one.receipt for one in settlements if one.receipt is not None]))

    def _without_payload(self, settlement: Settlement, exc: OperationalError) -> Settled:
        """The store refuses this very settlement: keep the message, with the reason, among the dead letters."""
        settled = Settled()
        if settlement.receipt is not None:
            verdict = settlement.verdict
            reason = f"its outcome cannot be stored: {exc}"
            settled = self._broker.settle(
                [Settlement(settlement.receipt, Bury(reason) if isinstance(verdict, Ack) else verdict)]
            )
        # Said when it is so: where the store refuses this as well, all of it is tried again.
        self._trouble("settlement_refused", f"an outcome cannot be stored and its message is buried: {exc}")
        _log_dropped([settlement], f"the store refused it: {exc}")
        return settled


class Link:
    """A line to a broker that can be polled: everything happens on the node's own thread.

    :param selector: the node's; the broker's bell is registered with ``data=("bell", 0)``
    """

    def __init__(
        self,
        broker: Any,
        committer: Committer,
        queues: tuple[str, ...],
        selector: selectors.BaseSelector,
        clock: Clock,
        trouble: Trouble,
    ) -> None:
        self._broker = broker
        self._securing = broker if isinstance(broker, Securing) else None
        self._committer = committer
        self._claims_in_commit = committer.claims
        self._queues = queues
        self._selector = selector
        self._clock = clock
        self._trouble = trouble
        self._pending: list[Settlement] = []
        self._aside: Sequence[Settlement] = ()
        """What the store refuses; the messages stay held."""
        self._aside_at = inf
        self._confirm: set[Receipt] = set()
        self.unsecured: list[Receipt] = []
        """What waits in its slot for `secured`."""
        self._want = 0
        self._looked = False
        """The last look found less than was wished for: only a ring or a change is worth another one."""
        self._look_at = 0.0
        self._retry_s = 0.0
        self._retry_at = 0.0
        self._told = self._told_aside = ""
        self._bell: int | None = None
        self._listening = False
        self._listens_first = committer.pushes
        """A server that pushes is told so before anything is taken."""
        self._deaf = False
        """That no bell is to be had was said."""
        self.due_at = inf
        """Monotonic time of the next thing to do here: `step` has nothing to do before."""

    @property
    def pending(self) -> int:
        """Settlements not yet committed."""
        return len(self._pending) + len(self._aside)

    def want(self, limit: int) -> None:
        """The node is hungry for so many."""
        if limit and not self._listening:
            self._looked = False
        self._want = limit
        if limit == 0 and self._listening:
            self._listen(False)
        self.due_at = self._retry_at

    def take_from(self, queues: tuple[str, ...]) -> None:
        """Take from these queues from now on; none: from nowhere. What was taken from others stays with the node."""
        if self._listening:
            self._listen(False)
        self._queues = queues
        self._looked = False
        self.due_at = self._retry_at

    def settle(self, settlements: Sequence[Settlement], confirm: Sequence[Receipt]) -> None:
        """Commit these with the next step, and tell when those of `confirm` are."""
        self._pending += settlements
        self._confirm.update(confirm)
        self.due_at = self._retry_at

    def secure(self, receipt: Receipt) -> None:
        """This is to be secured after the next step."""
        self.unsecured.append(receipt)
        self.due_at = self._retry_at

    def secured(self) -> Committed:
        """Secure all that is `unsecured`; which of them may run."""
        asked, self.unsecured = self.unsecured, []
        broker: Securing = self._broker
        stale = tuple(broker.secure(asked))
        return Committed(tuple(receipt for receipt in asked if receipt not in stale), stale)

    def drop_confirmable(self) -> None:
        """Forget the wish, and what is to be confirmed but is not committed: an at-most-once task must not be
        acknowledged when nobody is left to run it."""
        self._want = 0
        self._pending = [one for one in self._pending if one.receipt not in self._confirm]
        self._aside = [one for one in self._aside if one.receipt not in self._confirm]
        self._confirm.clear()

    def commit_last(self) -> None:
        """What has ended must be recorded, or it would run again: give a broker that is away some time."""
        self.drop_confirmable()
        deadline = self._clock.monotonic() + _LAST_COMMIT_S
        self.step()
        while self.pending and self._clock.monotonic() < deadline:
            time.sleep(_LAST_COMMIT_PAUSE_S)
            self.step()
        _log_dropped([*self._aside, *self._pending], "the worker stopped before the outcome could be stored")

    def rung(self) -> None:
        """The bell rang."""
        if not self._broker.heard():
            return
        self._looked = False
        self.due_at = self._retry_at
        if not self._want:
            # Not ours to take: wake somebody else.
            if self._listening:
                self._listen(False)
            for queue in self._queues:
                self._broker.ring(queue)

    def step(self) -> list[LinkNews]:
        """Commit what is pending and take what is wished for; what came of it. Never raises what a broker
        raises when it is away: then this is tried again later."""
        now = self._clock.monotonic()
        if now < self.due_at:
            return []
        if now >= self._aside_at:
            self._pending, self._aside, self._aside_at = [*self._aside, *self._pending], (), inf
        pending, limit = self._pending, self._want if self._queues else 0
        deliveries: Sequence[Delivery] = ()
        stale: tuple[Receipt, ...] = ()
        commit: Commit | None = None
        try:
            rests = self._looked and (now < self._look_at or not self._is_worth_a_take(now))
            if not pending and (not limit or rests):
                self.due_at = min(self._look_at if limit else inf, self._aside_at)
                return []
            # What is committed must be told, whatever becomes of a take that is a step of its own.
            claims = limit > 0 and (not pending or self._claims_in_commit)
            if pending:
                commit = self._committer.commit(pending, Claim(self._queues, limit) if claims else None)
                deliveries, stale = commit.settled.deliveries, commit.settled.stale
        except AWAY as exc:
            self._back_off(now, exc)
            return []
        news: list[LinkNews] = []
        if self._confirm or stale:
            news.append(self._confirmed(commit, stale))
        if commit is not None:
            self._pending = []
            if commit.fault is not None and self._is_left(commit, commit.fault, now):
                return news
        if limit and not (claims and pending) and not rests:
            claims = True
            try:
                if self._listens_first and not self._listening:
                    self._listens_first = False
                    self._listen(True)
                deliveries = self._broker.take(self._queues, limit, 0.0)
            except AWAY as exc:
                self._back_off(now, exc)
                return news
        if self._retry_at:
            self._trouble("broker_back", "the broker answers again")
            self._retry_at = self._retry_s = 0.0
            self._told = ""
        if claims and len(deliveries) < limit:
            # Nothing more is there: wait for a ring. What was published before the bell hung is looked for once.
            self._looked = self._listening
            if not self._listening:
                self._listen(True)
            self._look_at = now + _LOOK_S
        if deliveries:
            self._want, self._looked = 0, self._looked and len(deliveries) < limit
            news.append(Arrived(tuple(deliveries)))
        due_at = inf if not self._want or not self._queues else self._look_at if self._looked else 0.0
        self.due_at = min(due_at, self._aside_at)
        return news

    def _confirmed(self, commit: Commit | None, stale: tuple[Receipt, ...]) -> Committed:
        """Return which acknowledgements of at-most-once tasks are committed, so that these may start."""
        left = {one.receipt for one in (*self._aside, *(() if commit is None else commit.left))}
        done = tuple(r for r in self._confirm if r not in stale and r not in left)
        self._confirm = {r for r in self._confirm if r in left}
        if done and self._securing is not None:
            self._securing.flush()
        return Committed(done, stale)

    def _is_left(self, commit: Commit, fault: Exception, now: float) -> bool:
        """Keep what is not committed; True if nothing else is to be tried now."""
        if commit.is_away:
            self._pending = list(commit.left)
            self._back_off(now, fault)
            return True
        if commit.left:
            self._aside = (*self._aside, *commit.left)
            self._aside_at = min(self._aside_at, now + _ASIDE_S)
        text = str(fault)
        if text != self._told_aside:
            self._told_aside = text
            self._trouble("settlement_kept", f"ends of tasks cannot be stored, their messages are kept here: {text}")
        return False

    def _is_worth_a_take(self, now: float) -> bool:
        """The safety net: did anything change, or become due, without a ring? Raises one of `AWAY`."""
        due_at = self._broker.next_due_at(self._queues)
        changed = self._broker.changed()
        wall = self._clock.wall()
        if changed or (due_at is not None and due_at <= wall):
            return True
        self._look_at = now + _LOOK_S
        if due_at is not None:
            self._look_at = min(self._look_at, now + max(0.0, due_at - wall))
        return False

    def _listen(self, on: bool) -> None:
        self._listening = on
        if on:
            try:
                self._bell = self._broker.listen(self._queues)
            except AWAY as exc:
                self._listening = False
                self._back_off(self._clock.monotonic(), exc)
                return
            if self._bell is not None:
                self._selector.register(self._bell, selectors.EVENT_READ, ("bell", 0))
            elif not self._deaf:
                self._deaf = True
                self._trouble("no_bell", _NO_BELL, queues=len(self._queues))
            return
        if self._bell is not None:
            self._selector.unregister(self._bell)
            self._bell = None
        with suppress(*AWAY):  # a broker that is away rings nobody
            self._broker.listen(())

    def _back_off(self, now: float, exc: Exception) -> None:
        text = str(exc)
        if text != self._told:
            self._told = text
            self._trouble("broker_away", f"the broker does not answer, trying again: {text}")
        self._retry_s = min(max(self._retry_s * 2, _RETRY_FIRST_S), _RETRY_MAX_S)
        self.due_at = self._retry_at = now + self._retry_s

    def close(self) -> None:
        """Stop listening."""
        if self._listening:
            self._listen(False)
