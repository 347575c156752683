"""The node's broker consumer, which batches settlements and commits them together with the claim for more messages.

Settlements that cannot be committed are kept and retried. Stale ones are dropped and logged.
"""

from __future__ import annotations

import selectors
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Any, Protocol, Union

from msgspec import Struct
from msgspec.structs import replace

from celeriac.core.engine.effects import FinalState
from celeriac.logs import tasks
from celeriac.model.errors import (
    BackendRejected,
    BrokerMisconfigured,
    BrokerRejected,
    BrokerUnavailable,
    ImproperlyConfigured,
    OperationalError,
    SchemaTooNew,
)
from celeriac.model.history import Cause
from celeriac.model.message import (
    Ack,
    Bury,
    Claim,
    Delivery,
    Message,
    Receipt,
    Record,
    Release,
    Settlement,
    SettleResult,
)
from celeriac.model.ports import (
    Backend,
    BatchChordStore,
    Broker,
    Clock,
    KvStore,
    SupportsFencing,
    SupportsRearm,
    SupportsRedeliveryGuard,
    SupportsWakeup,
)
from celeriac.model.states import FAILURE, READY_STATES, SUCCESS
from celeriac.runtime.backoff import Backoff
from celeriac.worker.health import ConsumerStatus
from celeriac.worker.node.chords import PendingHeaderResults


class Arrived(Struct, frozen=True, gc=False):
    """Messages delivered in response to the node's demand."""

    deliveries: tuple[Delivery, ...]


class Committed(Struct, frozen=True, gc=False):
    """The result for receipts that were waiting to be confirmed or secured."""

    done: tuple[Receipt, ...]
    stale: tuple[Receipt, ...]


ConsumerEvent = Union[Arrived, Committed]


class ErrorReporter(Protocol):
    """A callback that logs broker errors."""

    def __call__(self, action: str, text: str, **fields: Any) -> None:
        """Log `text` under the stable identifier `action`."""
        ...


class MessageSource(SupportsWakeup, Protocol):
    """What a `BrokerConsumer` takes messages from: a broker with wakeups, or a stand-in that provides them."""

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim messages as `Broker.take` does."""
        ...


class RefusalHandler(Protocol):
    """What a `Committer` needs in order to fail a task whose outcome a store refuses."""

    def final_state(self, settlement: Settlement, final: FinalState) -> bool:
        """Have a child run the failure path for a refused settlement, and settle anew. Return False if none can."""
        ...

    def encode_failure(self, record: Record, final: FinalState) -> Sequence[Record]:
        """Return the short record that is written in place of a refused one."""
        ...


class Commit(Struct, frozen=True, gc=False):
    """The result of committing a batch of settlements."""

    settled: SettleResult
    left: tuple[Settlement, ...] = ()
    """Settlements that were not committed and must be retried."""
    error: Exception | None = None
    """The error that prevented their commit."""
    is_unavailable: bool = False
    """True if the store was unavailable, and False if it rejected the settlements."""


_RETRY_FIRST_S = 0.05
_RETRY_MAX_S = 1.0
_LAST_COMMIT_S = 4.0  # less than the main process waits beyond the grace period
_LAST_COMMIT_PAUSE_S = 0.05
_REJECTED_RETRY_S = 1.0
"""Seconds between retries of settlements that the store rejects while accepting others."""
_TAKE_BYTES = 1 << 20
"""The intended size of the bodies in one take. Larger takes block the server and the node, and overflow CPU caches."""
_SMALL_BODY_BYTES = 1024
"""Takes of bodies up to this size are limited only by the node's demand."""
_POLL_S = 0.05
"""Seconds between polls for messages whose producers could not send a wakeup."""
_NO_WAKEUP = (
    f"wakeups are unavailable, so the worker polls for new tasks every {_POLL_S * 1000:.0f} ms: "
    "wakeups need one open file per queue (see ulimit -Hn) and a private directory below $XDG_RUNTIME_DIR or /tmp"
)


UNAVAILABLE_ERRORS = (OperationalError, ImproperlyConfigured)
"""Errors that a worker retries once it has connected. They include errors that need an operator, such as a moved
directory or a read-only file, because exiting would lose the uncommitted outcomes.
"""


def _log_dropped(settlements: Sequence[Settlement], reason: str) -> None:
    """Log each outcome among settlements that are not committed."""
    for one in settlements:
        if one.head is not None and not (isinstance(one.verdict, Bury) and one.verdict.parked):
            tasks.outcome_dropped(one.head, reason)


def _refusal(exc: OperationalError) -> FinalState:
    return FinalState(FAILURE, "BackendRejected", (f"its outcome cannot be stored: {exc}",))


class Committer:
    """The writer of settlements to the broker and the result backend.

    If both share a store, a commit is one transaction. Otherwise records are written first and the acknowledgement
    last. Follow-ups go with the acknowledgement if the broker supports that, and otherwise before the records.
    """

    def __init__(
        self, broker: Broker, backend: Backend | None, report: ErrorReporter, refusals: RefusalHandler | None = None
    ) -> None:
        self._broker = broker
        self._backend = backend
        self._report = report
        self._refusals = refusals
        facts = broker.facts
        self._fenced = broker if isinstance(broker, SupportsFencing) and not facts.atomic_commit else None
        self._one_step = facts.atomic_commit and (backend is None or backend.facts.store_id == facts.store_id)
        self._sends_with_ack = facts.atomic_commit or facts.atomic_follow_ups
        self._deduplicating = broker if isinstance(broker, SupportsRedeliveryGuard) else None
        store: object = backend
        self.chords = PendingHeaderResults(store, report) if isinstance(store, BatchChordStore) else None
        self.claims = facts.claims_in_settle
        self.pushes = facts.lease == "connection"
        self._published: dict[int, tuple[Settlement, Sequence[Message]]] = {}
        """By `id()`, uncommitted settlements with published follow-ups, and those that a retry has yet to publish."""

    def commit(self, settlements: Sequence[Settlement], claim: Claim | None) -> Commit:
        """Commit the settlements, then delete the keys that they no longer need.

        A settlement that the store rejects even without its payload is returned in `Commit.left`. One of
        `UNAVAILABLE_ERRORS` is raised if the store is unavailable, possibly after part of the batch was written.
        """
        try:
            one_step = self._one_step
            settled = self._broker.settle(settlements, claim) if one_step else self._in_order(settlements, claim)
        except (BrokerRejected, BackendRejected) as exc:
            if len(settlements) == 1 and claim is None:
                return self._commit_rejected(settlements[0], exc)
            return self._one_by_one(settlements, claim)
        if settled.stale:
            _log_dropped([one for one in settlements if one.receipt in settled.stale], tasks.LEASE_LOST)
        passing = [one for one in settlements if one.obsolete_keys]
        if passing:
            self._forget(passing, settled)
        return Commit(settled)

    def _forget(self, passing: Sequence[Settlement], settled: SettleResult) -> None:
        """Delete the `obsolete_keys` keys of acknowledged settlements. If this fails or never runs, the keys expire."""
        acked = [one for one in passing if type(one.verdict) is Ack and one.receipt not in settled.stale]
        keys = [key for one in acked for key in one.obsolete_keys]
        store: object = self._backend
        if keys and isinstance(store, KvStore):
            with suppress(*UNAVAILABLE_ERRORS):
                store.delete_many(keys)

    def _one_by_one(self, settlements: Sequence[Settlement], claim: Claim | None) -> Commit:
        """Commit a rejected batch one settlement at a time, so that the acceptable ones succeed."""
        stale: list[Receipt] = []
        refused: list[Settlement] = []
        error: Exception | None = None
        for at, settlement in enumerate(settlements):
            try:
                done = self.commit((settlement,), None)
            except UNAVAILABLE_ERRORS as exc:
                # Report the progress so far. A committed settlement would look stale if it were retried.
                return Commit(SettleResult(tuple(stale)), (*refused, *settlements[at:]), exc, is_unavailable=True)
            if done.is_unavailable:
                return replace(
                    done, settled=SettleResult(tuple(stale)), left=(*refused, *done.left, *settlements[at + 1 :])
                )
            stale.extend(done.settled.stale)
            refused.extend(done.left)
            error = done.error or error
        try:
            deliveries = () if claim is None else self._broker.settle((), claim).deliveries
        except UNAVAILABLE_ERRORS as exc:
            return Commit(SettleResult(tuple(stale)), tuple(refused), exc, is_unavailable=True)
        return Commit(SettleResult(tuple(stale), deliveries), tuple(refused), error)

    def _in_order(self, settlements: Sequence[Settlement], claim: Claim | None) -> SettleResult:
        """Commit in several steps, of which the acknowledgement is the last."""
        lost = self._lost(settlements)
        if lost:
            # Another worker owns these messages now, so none of their effects may be written.
            for one in settlements:
                if one.receipt in lost:
                    self._published.pop(id(one), None)
            settlements = [one for one in settlements if one.receipt not in lost]
        for settlement in () if self._sends_with_ack else settlements:
            if messages := self._unpublished(settlement):
                try:
                    if self._deduplicating is None or settlement.receipt is None:
                        self._broker.publish(messages)
                    else:
                        self._deduplicating.publish_follow_ups(settlement.receipt, messages)
                except BrokerRejected as exc:
                    if exc.refused is not None:
                        self._published[id(settlement)] = settlement, [messages[at] for at in exc.refused]
                    raise
                self._published[id(settlement)] = settlement, ()
        self._write([record for settlement in settlements for record in settlement.records])
        if self._sends_with_ack:
            bare = [
                Settlement(s.receipt, s.verdict, (), s.follow_ups) for s in settlements if s.receipt or s.follow_ups
            ]
        else:
            bare = [Settlement(s.receipt, s.verdict) for s in settlements if s.receipt is not None]
        settled = self._broker.settle(bare, claim)
        for settlement in settlements:
            self._published.pop(id(settlement), None)
        return SettleResult((*lost, *settled.stale), settled.deliveries) if lost else settled

    def _write(self, records: Sequence[Record]) -> None:
        if records and self._backend is not None:
            self._backend.write(records)

    def _unpublished(self, settlement: Settlement) -> Sequence[Message]:
        known = self._published.get(id(settlement))
        return settlement.follow_ups if known is None else known[1]

    def _commit_rejected(self, settlement: Settlement, exc: OperationalError) -> Commit:
        """Commit the acceptable parts of an individually rejected settlement, and fail the tasks of the others.

        The message becomes a dead letter. If the store rejects that too, the verdict is returned for a retry.
        """
        receipt, verdict, head = settlement.receipt, settlement.verdict, settlement.head
        has_payload = bool(settlement.records or settlement.follow_ups)
        final, needs_child = self._commit_parts(settlement) if has_payload else (_refusal(exc), False)
        self._published.pop(id(settlement), None)
        if final is not None:
            if has_payload:
                label = "A task" if head is None else f"Task {head.task}[{head.id}]"
                self._report("settlement_refused", f"{label}: {final.args[0]}")
            if needs_child and self._refusals is not None:
                if self._refusals.final_state(settlement, final):
                    return Commit(SettleResult())
                verdict = Release(cause=Cause.NOT_STORED)
            elif isinstance(verdict, Ack):
                verdict = Bury(final.args[0])
        if receipt is None:
            return Commit(SettleResult())
        bare = Settlement(receipt, verdict, head=head)
        try:
            return Commit(self._broker.settle([bare]))
        except BrokerRejected as still:
            return Commit(SettleResult(), (bare if has_payload else settlement,), still)
        except UNAVAILABLE_ERRORS as away:
            return Commit(SettleResult(), (bare,), away, is_unavailable=True)

    def _commit_parts(self, settlement: Settlement) -> tuple[FinalState | None, bool]:
        """Write each record and publish each follow-up by itself.

        Returns:
            The failure that the refusals mean, if any, and whether it affects other tasks or needs to run hooks.
        """
        final, messages = None, self._unpublished(settlement)
        for record in settlement.records:
            try:
                self._write([record])
            except BackendRejected as exc:
                if record.state not in READY_STATES:
                    continue
                final = _refusal(exc)
                # A workflow whose next step has been sent goes on without this result.
                if record.state == SUCCESS and len(messages) == len(settlement.follow_ups):
                    return final, True
                with suppress(BackendRejected):  # the store may refuse every record of this task
                    self._write(() if self._refusals is None else self._refusals.encode_failure(record, final))
        unsent: list[Message] = []
        for at, message in enumerate(messages):
            try:
                self._broker.publish([message])
            except BrokerRejected as exc:
                unsent.append(message)
                final = FinalState(FAILURE, "BrokerRejected", (f"the next task {message.task} cannot be sent: {exc}",))
            except UNAVAILABLE_ERRORS:
                self._published[id(settlement)] = settlement, [*unsent, *messages[at:]]
                raise
        return (replace(final, unsent=tuple(unsent)), True) if final and unsent else (final, False)

    def _lost(self, settlements: Sequence[Settlement]) -> tuple[Receipt, ...]:
        """Return the receipts known to be stale, if the broker can check that before anything is written."""
        fenced = self._fenced
        if fenced is None or not any(one.records or one.follow_ups for one in settlements):
            return ()
        return tuple(fenced.stale_receipts([one.receipt for one in settlements if one.receipt is not None]))


class BrokerConsumer:
    """A consumer for a `SupportsWakeup` broker. It runs entirely on the node's main thread.

    Args:
        selector: The node's selector. The broker's wakeup descriptor is registered with ``data=("wakeup", 0)``.
    """

    def __init__(
        self,
        broker: MessageSource,
        committer: Committer,
        queues: tuple[str, ...],
        selector: selectors.BaseSelector,
        clock: Clock,
        report: ErrorReporter,
    ) -> None:
        self._broker = broker
        self._redelivery_guard = broker if isinstance(broker, SupportsRedeliveryGuard) else None
        self.rearming = broker if isinstance(broker, SupportsRearm) else None
        self._committer = committer
        self.chords = committer.chords
        self._claims_in_commit = committer.claims
        self._queues = queues
        self._selector = selector
        self._clock = clock
        self._report = report
        self._pending: list[Settlement] = []
        self._rejected: Sequence[Settlement] = ()
        """Settlements that the store rejects. Their messages stay leased."""
        self._rejected_retry_at = inf
        self._confirm: set[Receipt] = set()
        self.pending_start_records: list[Receipt] = []
        """Receipts of jobs that wait in their slots for `record_pending_starts`."""
        self._want = 0
        self._take_max = sys.maxsize
        """The number of messages that fit in `_TAKE_BYTES`, judging by the last take."""
        self._drained = False
        """True if the last take returned less than requested, so that only a wakeup or a change justifies another."""
        self._poll_at = self._delivered_at = 0.0
        self._backoff = Backoff(_RETRY_FIRST_S, _RETRY_MAX_S)
        self._retry_at = 0.0
        self._logged_error = self._logged_rejection = ""
        self._wakeup_fd: int | None = None
        self._listening = False
        self._listens_first = committer.pushes
        """True if the server pushes messages, so that `listen` must precede the first take."""
        self._logged_no_wakeup: bool = getattr(broker, "expects_no_wakeups", False)
        """True once the lack of a wakeup descriptor has been logged."""
        self.due_at = inf
        """The monotonic time before which `step` has nothing to do."""
        self.lost_at: float | None = None
        """The monotonic time at which the current outage of the broker began, or None if there is none."""
        self.too_new: SchemaTooNew | None = None
        """The error of a store that this release can no longer use."""

    @property
    def pending(self) -> int:
        """The number of settlements not yet committed."""
        return len(self._pending) + len(self._rejected)

    @property
    def has_outcomes(self) -> bool:
        """Whether results or follow-ups may be waiting for their commit."""
        return bool(self._pending)

    def status(self) -> ConsumerStatus:
        """Return what the consumer is doing. This may be called from any thread."""
        return ConsumerStatus(self._queues, self._want > 0, self._delivered_at, is_connected=not self._retry_at)

    def want(self, limit: int) -> None:
        """Set how many messages the node wants."""
        if limit and not self._listening:
            self._drained = False
        self._want = limit
        if limit == 0 and self._listening:
            self._listen(False)
        self.due_at = self._retry_at

    def take_from(self, queues: tuple[str, ...]) -> None:
        """Replace the queues to consume from, which may be empty. Messages already taken stay with the node."""
        if self._listening:
            self._listen(False)
        self._queues = queues
        self._drained = False
        self.due_at = self._retry_at

    def settle(self, settlements: Sequence[Settlement], confirm: Sequence[Receipt]) -> None:
        """Queue settlements for the next step. The receipts in `confirm` are reported once they are committed."""
        self._pending += settlements
        self._confirm.update(confirm)
        self.due_at = self._retry_at

    def record_start(self, receipt: Receipt) -> None:
        """Queue a receipt to be secured after the next step."""
        self.pending_start_records.append(receipt)
        self.due_at = self._retry_at

    def record_pending_starts(self) -> Committed:
        """Record the start of all `pending_start_records`, and return which of them may run."""
        asked, self.pending_start_records = self.pending_start_records, []
        assert self._redelivery_guard is not None, "only such a broker asks for start records"
        stale = tuple(self._redelivery_guard.record_start(asked))
        return Committed(tuple(receipt for receipt in asked if receipt not in stale), stale)

    def drop_confirmable(self) -> None:
        """Clear the demand and drop uncommitted settlements that await confirmation.

        An at-most-once task must not be acknowledged when no child is left to run it.
        """
        self._want = 0
        self._pending = [one for one in self._pending if one.receipt not in self._confirm]
        self._rejected = [one for one in self._rejected if one.receipt not in self._confirm]
        self._confirm.clear()

    def commit_last(self) -> None:
        """Commit the remaining outcomes at shutdown, retrying briefly so that finished tasks do not run again."""
        self.drop_confirmable()
        deadline = self._clock.monotonic() + _LAST_COMMIT_S
        self.step()
        while self.pending and self._clock.monotonic() < deadline:
            time.sleep(_LAST_COMMIT_PAUSE_S)
            self.step()
        _log_dropped([*self._rejected, *self._pending], "the worker stopped before the outcome could be stored")

    def on_wakeup(self) -> None:
        """Handle a readable wakeup descriptor."""
        if not self._broker.drain_wakeups():
            return
        self._drained = False
        self.due_at = self._retry_at
        if not self._want:
            # This node has no demand, so pass the wakeup on to another consumer.
            if self._listening:
                self._listen(False)
            for queue in self._queues:
                self._broker.wake_listener(queue)

    def step(self) -> list[ConsumerEvent]:
        """Commit pending settlements, take the wanted messages, and return the resulting events.

        If the broker is unavailable, schedule a retry instead of raising.
        """
        now = self._clock.monotonic()
        if now < self.due_at:
            return []
        if now >= self._rejected_retry_at:
            self._pending, self._rejected, self._rejected_retry_at = [*self._rejected, *self._pending], (), inf
        pending, limit = self._pending, min(self._want, self._take_max) if self._queues else 0
        deliveries: Sequence[Delivery] = ()
        stale: tuple[Receipt, ...] = ()
        commit: Commit | None = None
        try:
            is_idle = self._drained and (now < self._poll_at or not self._is_worth_a_take(now))
            if not pending and (not limit or is_idle):
                self.due_at = min(self._poll_at if limit else inf, self._rejected_retry_at)
                return []
            # A separate take comes later, so that its failure cannot hide a successful commit.
            claims = limit > 0 and (not pending or self._claims_in_commit)
            if pending:
                if self.chords is not None and self.chords.is_due:
                    self.chords.before_commit(pending)
                commit = self._committer.commit(pending, Claim(self._queues, limit) if claims else None)
                deliveries, stale = commit.settled.deliveries, commit.settled.stale
        except UNAVAILABLE_ERRORS as exc:
            self._back_off(now, exc)
            return []
        events: list[ConsumerEvent] = []
        if self._confirm or stale:
            events.append(self._confirmed(commit, stale))
        if commit is not None:
            self._pending = []
            if commit.error is not None and self._keep_uncommitted(commit, commit.error, now):
                return events
        if limit and not (claims and pending) and not is_idle:
            claims = True
            try:
                if self._listens_first and not self._listening:
                    self._listens_first = False
                    self._listen(True)
                deliveries = self._broker.take(self._queues, limit, 0.0)
            except UNAVAILABLE_ERRORS as exc:
                self._back_off(now, exc)
                return events
        if self._retry_at:
            self._end_outage()
        if deliveries and (self._take_max < sys.maxsize or len(deliveries[-1].message.body) > _SMALL_BODY_BYTES):
            self._size_next_take(deliveries)
            limit = min(limit, self._take_max)  # a broker may end a take early for its size
        if claims and len(deliveries) < limit:
            # The queues are empty, so wait for a wakeup. Poll once more for messages published before `listen`.
            self._drained = self._listening
            if not self._listening:
                self._listen(True)
            self._poll_at = now + _POLL_S
        if deliveries:
            self._want, self._drained, self._delivered_at = 0, self._drained and len(deliveries) < limit, now
            events.append(Arrived(tuple(deliveries)))
        due_at = inf if not self._want or not self._queues else self._poll_at if self._drained else 0.0
        self.due_at = min(due_at, self._rejected_retry_at)
        return events

    def _size_next_take(self, deliveries: Sequence[Delivery]) -> None:
        if not self._committer.pushes:  # pushed messages have already been transferred
            body_bytes = sum([len(one.message.body) for one in deliveries], 1)
            is_small = body_bytes <= _SMALL_BODY_BYTES * len(deliveries)
            self._take_max = sys.maxsize if is_small else 1 + _TAKE_BYTES * len(deliveries) // body_bytes

    def _confirmed(self, commit: Commit | None, stale: tuple[Receipt, ...]) -> Committed:
        """Return which acknowledgements of at-most-once tasks are committed, so that these may start."""
        left = {one.receipt for one in (*self._rejected, *(() if commit is None else commit.left))}
        done = tuple(r for r in self._confirm if r not in stale and r not in left)
        self._confirm = {r for r in self._confirm if r in left}
        if done and self._redelivery_guard is not None:
            self._redelivery_guard.flush_acks()
        return Committed(done, stale)

    def _keep_uncommitted(self, commit: Commit, error: Exception, now: float) -> bool:
        """Keep uncommitted settlements for a retry. Return True if the current step must end."""
        if commit.is_unavailable:
            self._pending = list(commit.left)
            self._back_off(now, error)
            return True
        if commit.left:
            self._rejected = (*self._rejected, *commit.left)
            self._rejected_retry_at = min(self._rejected_retry_at, now + _REJECTED_RETRY_S)
        text = str(error)
        if text != self._logged_rejection:
            self._logged_rejection = text
            self._report("settlement_kept", f"task outcomes cannot be stored; keeping their messages: {text}")
        return False

    def _is_worth_a_take(self, now: float) -> bool:
        """Return whether anything changed or became due without a wakeup. May raise one of `UNAVAILABLE_ERRORS`."""
        due_at = self._broker.next_due_at(self._queues)
        changed = self._broker.has_changed()
        wall = self._clock.wall()
        if changed or (due_at is not None and due_at <= wall):
            return True
        self._poll_at = now + _POLL_S
        if due_at is not None:
            self._poll_at = min(self._poll_at, now + max(0.0, due_at - wall))
        return False

    def _listen(self, on: bool) -> None:
        self._listening = on
        if on:
            try:
                self._wakeup_fd = self._broker.listen(self._queues)
            except UNAVAILABLE_ERRORS as exc:
                self._listening = False
                self._back_off(self._clock.monotonic(), exc)
                return
            if self._wakeup_fd is not None:
                self._selector.register(self._wakeup_fd, selectors.EVENT_READ, ("wakeup", 0))
            elif not self._logged_no_wakeup:
                self._logged_no_wakeup = True
                self._report("no_bell", _NO_WAKEUP, queues=len(self._queues))
            return
        if self._wakeup_fd is not None:
            self._selector.unregister(self._wakeup_fd)
            self._wakeup_fd = None
        with suppress(*UNAVAILABLE_ERRORS):  # an unavailable broker sends no wakeups anyway
            self._broker.listen(())

    def _back_off(self, now: float, exc: Exception) -> None:
        if isinstance(exc, SchemaTooNew):
            self.too_new = exc
        if self.lost_at is None and isinstance(exc, (BrokerUnavailable, BrokerMisconfigured)):
            self.lost_at = now
        text = str(exc)
        if text != self._logged_error:
            self._logged_error = text
            self._report("broker_away", f"the broker does not answer, trying again: {text}")
        self.due_at = self._retry_at = now + self._backoff.next_delay()

    def _end_outage(self) -> None:
        self._report("broker_back", "the broker answers again")
        self._retry_at, self.lost_at, self._logged_error = 0.0, None, ""
        self._backoff.reset()

    def close(self) -> None:
        """Stop listening."""
        if self._listening:
            self._listen(False)
