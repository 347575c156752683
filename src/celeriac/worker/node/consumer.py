"""The node's broker consumer, which batches settlements and commits them together with the claim for more messages.

Settlements that cannot be committed are kept and retried. Stale ones are dropped and logged.
"""

from __future__ import annotations

import selectors
import sys
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from math import inf
from typing import Protocol, Union

from msgspec import Struct

from celeriac.model.errors import (
    BrokerMisconfigured,
    BrokerUnavailable,
    SchemaTooNew,
)
from celeriac.model.message import (
    Claim,
    Delivery,
    Receipt,
    Settlement,
)
from celeriac.model.ports import (
    Clock,
    SupportsNamedWakeups,
    SupportsRearm,
    SupportsRedeliveryGuard,
    SupportsWakeup,
)
from celeriac.runtime.backoff import Backoff
from celeriac.worker.health import ConsumerStatus
from celeriac.worker.node.committer import UNAVAILABLE_ERRORS, Commit, Committer, ErrorReporter, log_dropped


class Arrived(Struct, frozen=True, gc=False):
    """Messages delivered in response to the node's demand."""

    deliveries: tuple[Delivery, ...]


class Committed(Struct, frozen=True, gc=False):
    """The result for receipts that were waiting for a confirmation or for the record of their start."""

    done: tuple[Receipt, ...]
    stale: tuple[Receipt, ...]


ConsumerEvent = Union[Arrived, Committed]


class MessageSource(SupportsWakeup, Protocol):
    """What a `BrokerConsumer` takes messages from: a broker with wakeups, or a stand-in that provides them."""

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim messages as `Broker.take` does."""
        ...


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
_FEW_QUEUES = 8
"""A claim from this many queues costs little more than a claim from one."""
_NO_WAKEUP = (
    f"wakeups are unavailable, so the worker polls for new tasks every {_POLL_S * 1000:.0f} ms: "
    "wakeups need one open file per queue (see ulimit -Hn) and a private directory below $XDG_RUNTIME_DIR or /tmp"
)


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
        self._named = broker if isinstance(broker, SupportsNamedWakeups) else None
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
        self._is_woken = False
        """True after a wakeup that justifies a take from some queues only."""
        self._recent: Collection[str] = ()
        """The queues of the last wakeups. A commit claims from them, which spares the next task there a wakeup."""
        self._poll_at = self._delivered_at = 0.0
        self._is_resting = False
        """True if the next poll is further away than usual."""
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
        self.take_again()

    def take_again(self) -> None:
        """Do not wait for a wakeup before the next take, because it may take from more places than the last."""
        self._drained = False
        self.due_at = self._retry_at

    def settle(self, settlements: Sequence[Settlement], confirm: Sequence[Receipt]) -> None:
        """Queue settlements for the next step. The receipts in `confirm` are reported once they are committed."""
        if self._is_resting:
            self._end_rest()
        self._pending += settlements
        self._confirm.update(confirm)
        self.due_at = self._retry_at

    def record_start(self, receipt: Receipt) -> None:
        """Queue a receipt whose start is recorded after the next step."""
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
        log_dropped([*self._rejected, *self._pending], "the worker stopped before the outcome could be stored")

    def on_wakeup(self) -> None:
        """Handle a readable wakeup descriptor."""
        if self._is_resting:
            self._end_rest()
        if not self._broker.drain_wakeups():
            return
        self._is_woken = self._drained = self._drained and self._named is not None and len(self._queues) > _FEW_QUEUES
        self.due_at = self._retry_at
        if not self._want:
            # This node has no demand, so pass the wakeup on to another consumer.
            if self._listening:
                self._listen(False)
            for queue in self._queues:
                self._broker.wake_listener(queue)

    def step(self) -> list[ConsumerEvent]:
        """Commit pending settlements, take the wanted messages, and return the events. An outage schedules a retry."""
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
            queues = self._likely_queues() if is_idle and (pending or self._is_woken) else self._queues
            if not pending and (not limit or (is_idle and not self._is_woken)):
                self.due_at = min(self._poll_at if limit else inf, self._rejected_retry_at)
                return []
            # A separate take comes later, so that its failure cannot hide a successful commit.
            claims = limit > 0 and (not pending or self._claims_in_commit)
            if pending:
                if self.chords is not None and self.chords.is_due:
                    self.chords.before_commit(pending)
                commit = self._committer.commit(pending, Claim(queues, limit) if claims else None)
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
        if limit and not (claims and pending) and (self._is_woken or not is_idle):
            claims = True
            try:
                if self._listens_first and not self._listening:
                    self._listens_first = False
                    self._listen(True)
                deliveries = self._broker.take(queues, limit, 0.0)
            except UNAVAILABLE_ERRORS as exc:
                self._back_off(now, exc)
                return events
        if self._retry_at:
            self._end_outage()
        if deliveries and (self._take_max < sys.maxsize or len(deliveries[-1].message.body) > _SMALL_BODY_BYTES):
            limit = min(limit, self._size_next_take(deliveries))  # a broker may end a take early for its size
        if claims and len(deliveries) < limit:
            # The queues are empty, so wait for a wakeup. Poll once more for messages published before `listen`.
            self._drained, self._is_woken = self._listening, False
            if not self._listening:
                self._listen(True)
            self._poll_at = now + _POLL_S if queues is self._queues else self._poll_at  # wakeups must not put it off
        if deliveries:
            self._want, self._drained, self._delivered_at = 0, self._drained and len(deliveries) < limit, now
            events.append(Arrived(tuple(deliveries)))
        due_at = inf if not self._want or not self._queues else self._poll_at if self._drained else 0.0
        self.due_at = min(due_at, self._rejected_retry_at)
        return events

    def _likely_queues(self) -> tuple[str, ...]:
        """Return the queues that may have messages, given that all were empty and that no poll is due."""
        if self._named is None or len(self._queues) <= _FEW_QUEUES:
            return self._queues
        follow_ups = (message.queue for one in self._pending for message in one.follow_ups)
        self._recent = self._named.woken_queues() or self._recent
        likely = {*self._recent, *follow_ups}
        return tuple(filter(likely.__contains__, self._queues)) or self._queues[:1]

    def _size_next_take(self, deliveries: Sequence[Delivery]) -> int:
        if not self._committer.pushes:  # pushed messages have already been transferred
            body_bytes = sum([len(one.message.body) for one in deliveries], 1)
            is_small = body_bytes <= _SMALL_BODY_BYTES * len(deliveries)
            self._take_max = sys.maxsize if is_small else 1 + _TAKE_BYTES * len(deliveries) // body_bytes
        return self._take_max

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
        pause_s = _POLL_S if self._named is None else max(_POLL_S, self._named.idle_s())
        self._poll_at, self._is_resting = now + pause_s, pause_s > _POLL_S
        if due_at is not None:
            self._poll_at = min(self._poll_at, now + max(0.0, due_at - wall))
        return False

    def _end_rest(self) -> None:
        """Poll at the usual interval again, because a wakeup or a commit may bring a new due time."""
        self._is_resting = False
        self._poll_at = min(self._poll_at, self._clock.monotonic() + _POLL_S)
        self.due_at = max(self._retry_at, min(self.due_at, self._poll_at))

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
        if self._is_woken:  # the failed claim may have used up the names of the queues
            self._drained = False
        self.due_at = self._retry_at = now + self._backoff.next_delay()

    def _end_outage(self) -> None:
        self._report("broker_back", "the broker answers again")
        self._retry_at, self.lost_at, self._logged_error = 0.0, None, ""
        self._backoff.reset()

    def close(self) -> None:
        """Stop listening."""
        if self._listening:
            self._listen(False)
