"""Relaying of long-held deliveries, and those whose crashes must be counted, to the node's hold queues.

RabbitMQ closes the channel of a consumer that holds a delivery for too long, and it does not count how often a consumer
died with one. A relay solves both: a copy goes to a durable queue that only this node consumes, and the original is
acknowledged once the copy arrives. The hold queue has a short time to live and forwards expired messages to the task
queue. A dead node's work is therefore available again within that time. The delivery marks of each copy record whether
its task was running, so that the next node can count the crash. That node first checks that the hold queue's owner is
really dead and has not only lost its connection.

A crash between the copy and the acknowledgement leaves both messages in the broker. A delivery that may be such a
duplicate is therefore deduplicated before it runs (`celeriac.adapters.amqp.dedupe`). `HoldRelay` does that for the
dispatcher, along with its other pending work that needs a server.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

from celeriac._core.model.errors import BrokerRejected, BrokerUnavailable, DecodeError, EncodeError
from celeriac.adapters.amqp.client.errors import ChannelRefused, connection_error
from celeriac.adapters.amqp.client.publisher import Unroutable
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.consumer.dispatch import DeliveryDispatcher, Disposition, hold_queue_name
from celeriac.adapters.amqp.consumer.hold_queues import HoldQueues
from celeriac.adapters.amqp.consumer.republish import CopyRequest, Republisher
from celeriac.adapters.amqp.consumer.settle import AmqpSettler
from celeriac.adapters.amqp.consumer.unacked import UnackedDelivery
from celeriac.adapters.amqp.declare import Declarer
from celeriac.adapters.amqp.dedupe import Deduplicator, alias_of, is_original_copy, next_copy
from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable

log = logging.getLogger("celeriac.amqp")

_BATCH = 200
_STUCK = {"action": "amqp_not_copied"}
_COPY_S = 2.0
"""How long to wait by default for a copy to arrive from the hold queue."""
_LOCK_TIMEOUT_S = 5.0
"""How long the node's thread waits for another thread that is relaying."""
_DEAD_S = 1.5
"""An owner counts as dead if it is not consuming its hold queue this long after its message arrived here."""
_COPY_POLL_S = 0.05
"""A short poll interval, because another thread may process the awaited copy."""


class HoldRelay:
    """The mover of deliveries to hold queues, which also runs the dispatcher's pending server operations. One thread at a time."""

    def __init__(
        self,
        connection: SharedAmqpConnection,
        dispatcher: DeliveryDispatcher,
        copies: Republisher,
        settler: AmqpSettler,
        deduplicator: Deduplicator,
        holds: HoldQueues,
    ) -> None:
        self.holds = holds
        self._connection = connection
        self._table = dispatcher.table
        self._dispatcher = dispatcher
        self._copies = copies
        self._settler = settler
        self._deduplicator = deduplicator

        self._working = threading.RLock()
        self._batch = _BATCH
        """How many pending items `work` takes at a time: 1 after a failure."""
        self._declarer = Declarer(connection)
        self.missing: list[UnackedDelivery] = []
        """Deliveries whose previous owners are not consuming their hold queues at present, but may still reconnect."""
        self._unclaimed: list[tuple[Disposition, UnackedDelivery]] = []
        """Pending work that waits for the state store to come back."""

    # ---------------------------------------------------------------- pending server operations

    def work(self) -> None:
        """Run the pending operations: delay early messages, deduplicate, and check previous owners.

        One item can fail its whole batch, so after a failure the items are processed singly until none is left. A
        failed batch ends in one of three ways:

        - A single early delivery that the server refuses to delay is kept in the process, and the work goes on.
        - Several items were refused. They are put back, and the work goes on with one at a time.
        - Otherwise, as when the broker is unavailable, the unfinished items stay pending and the error is raised.
        """
        pending_work = self._dispatcher.pending_work
        if self._unclaimed and not self._deduplicator.is_store_down:
            with self._table.lock:
                pending_work.extendleft(reversed(self._unclaimed))
                self._unclaimed = []

        while pending_work:
            with self._working, self._table.lock:
                batch = [pending_work.popleft() for _ in range(min(len(pending_work), self._batch))]
                batch = [(disposition, one) for disposition, one in batch if self._table.deliveries.get(one.key) is one]
                if self._deduplicator.is_store_down:
                    batch = self._set_aside_unclaimed(batch)

            try:
                self._work(batch)
            except BaseException as exc:
                is_refused = isinstance(exc, Exception) and not isinstance(exc, BrokerUnavailable)
                if len(batch) == 1 and isinstance(exc, Exception) and self._settler.keep_locally(*batch[0], exc):
                    continue
                self._put_back(batch)
                self._batch = 1
                if not is_refused or len(batch) <= 1:
                    raise
        self._batch = _BATCH

    def _set_aside_unclaimed(
        self, batch: Sequence[tuple[Disposition, UnackedDelivery]]
    ) -> list[tuple[Disposition, UnackedDelivery]]:
        """Let possible duplicates wait for the end of an outage of the store, and return the rest of the batch."""
        rest: list[tuple[Disposition, UnackedDelivery]] = []
        for disposition, unacked in batch:
            if not unacked.needs_dedup:
                rest.append((disposition, unacked))
                continue

            was_only_delayed = is_original_copy(unacked.marks.copy) and not unacked.redelivered and not unacked.history
            if was_only_delayed:
                # It has only passed through the delay queues, and goes on without a dedup record. Otherwise every
                # countdown and retry that is sent during the outage would wait for its end.
                unacked.needs_dedup = False
                self._dispatcher.dispatch(disposition, unacked)
            else:
                self._unclaimed.append((disposition, unacked))
        return rest

    def withdraw_lost_records(self) -> None:
        """Withdraw the dedup records in `UnackedTable.lost_records`. While the store fails, they stay there.

        These are the records of copies that the server may have lost in a crash. Such a record would supersede the
        message that the copy replaced, which may be the only one left.
        """
        lost_records = self._table.lost_records
        if not lost_records or not self._deduplicator.can_dedup:
            return
        with self._table.lock:
            requests = list(lost_records)
            lost_records.clear()
        try:
            self._deduplicator.withdraw(requests)
        except STORE_ERRORS:  # this must not keep the node from reconnecting
            with self._table.lock:
                lost_records.extend(requests)

    def _put_back(self, batch: Sequence[tuple[Disposition, UnackedDelivery]]) -> None:
        """Return a failed batch to the front of the pending work, or a single failed item to the end."""
        pending_work = self._dispatcher.pending_work
        with self._table.lock:
            # A delivery that has become ready or was handed out has been processed before the batch failed.
            left = [
                (disposition, one)
                for disposition, one in batch
                if not one.is_handed_out and one not in one.consumer.feed.ready
            ]
            if len(batch) == 1:
                pending_work.extend(left)
            else:
                pending_work.extendleft(reversed(left))

    def _work(self, batch: list[tuple[Disposition, UnackedDelivery]]) -> None:
        """Process a batch, removing each item from it once it is done."""
        needs_dedup = [(disposition, one) for disposition, one in batch if one.needs_dedup]
        if needs_dedup:
            results = self._deduplicator.deduplicate([one.dedup_request for _, one in needs_dedup])
            with self._table.lock:
                for (disposition, unacked), result in zip(needs_dedup, results, strict=True):
                    self._dispatcher.resolve_dedup(disposition, unacked, result)
            batch[:] = [item for item in batch if item not in needs_dedup]

        needs_owner_check = [
            (disposition, one) for disposition, one in batch if one.owner and disposition is not Disposition.DELAY
        ]
        for disposition, unacked in needs_owner_check:
            self._check_owner(unacked)
            batch.remove((disposition, unacked))

        early = [one for disposition, one in batch if disposition is Disposition.DELAY]
        if early:
            self._settler.delay(early)
            batch[:] = [(disposition, one) for disposition, one in batch if disposition is not Disposition.DELAY]

    def _check_owner(self, unacked: UnackedDelivery) -> None:
        """Check whether the previous owner is dead. A live one consumes its hold queue again soon after a connection
        loss.
        """
        lives = self._is_consumed(hold_queue_name(unacked.owner, unacked.consumer.feed.task_queue))
        if not lives and time.monotonic() - unacked.received_at < _DEAD_S:
            self.missing.append(unacked)
            return
        with self._table.lock:
            self._dispatcher.resolve_owner(unacked, owner_died=not lives)

    def _is_consumed(self, queue: str) -> bool:
        try:
            return self._declarer.counts([queue])[0].consumers > 0
        except ChannelRefused:
            return False

    def recheck_owners(self) -> None:
        """Queue another check of the owners that are still missing."""
        missing = self.missing
        self.missing = []
        if missing:
            with self._table.lock:
                self._dispatcher.pending_work.extend((Disposition.DELIVER, one) for one in missing)

    # ---------------------------------------------------------------- relays

    def record_start(self, deliveries: Sequence[UnackedDelivery]) -> None:
        """Copy maybe-started deliveries to the hold queue, marked as running, and wait for the copies where possible.

        Such a delivery came back from a lost consumer, which may have copied it without acknowledging it. The dedup
        record of the delivery does not supersede such a copy, which is one generation later. The copy made here has
        that generation too, so each delivery is deduplicated again, now as its new copy. If the other copy was taken
        first, the delivery is discarded. Otherwise the other copy is discarded when it arrives. Raises a store error.
        """
        for one in deliveries:
            one.is_start_recorded = True

        if not self._working.acquire(timeout=_LOCK_TIMEOUT_S):
            raise connection_error(
                f"{self._connection.peer} is still busy with other copies to the hold queues", maybe_done=False
            )
        try:
            # A crash between copy and acknowledgement leaves a duplicate, so clear the server's backlog of
            # acknowledgements first.
            for inbound in {one.inbound for one in deliveries}:
                inbound.sync()
            # A copy that is not marked as running may already be in flight.
            self.await_copies(deliveries)
            self.move([one for one in deliveries if not one.is_running], is_running=True)
            self.await_copies([*deliveries, *self.relay_urgent()])
        finally:
            self._working.release()

        if not self._deduplicator.can_dedup:
            return
        with self._table.lock:
            requests = {one: one.dedup_request for one in deliveries if one.key in self._table.deliveries}
        results = self._deduplicator.deduplicate(list(requests.values()))
        with self._table.lock:
            for one, result in zip(requests, results, strict=True):
                self._dispatcher.discard_if_superseded(one, result.record.copy)

    def relay_urgent(self) -> list[UnackedDelivery]:
        """Relay and return the deliveries that must not wait until they are old (`DeliveryDispatcher.urgent`).

        They come from a front queue, or are close to the server's delivery limit. After a store error they are no
        longer urgent, and are relayed at the usual age.
        """
        dispatcher = self._dispatcher
        with self._working:
            with self._table.lock:
                # A delivery with another channel than at its arrival has been relayed meanwhile.
                urgent = [
                    (one, inbound)
                    for one, inbound in dispatcher.urgent
                    if one.inbound is inbound and one.key in self._table.deliveries
                ]
                # A delivery that may still be a duplicate stays in the list until it has been deduplicated.
                dispatcher.urgent = [(one, inbound) for one, inbound in urgent if one.needs_dedup]
                sure = [one for one, _ in urgent if not one.needs_dedup]
            self.move(sure, is_running=False)
        return sure

    def move(self, unacked: Sequence[UnackedDelivery], is_running: bool) -> None:
        """Send copies to the hold queue. The originals stay held until their copies arrive.

        Raises a store error. A delivery whose copy is refused on its own is marked as stuck and stays in place.
        """
        with self._working:
            try:
                self._move(unacked, is_running)
            except (BrokerRejected, EncodeError, DecodeError) as exc:
                if isinstance(exc, Unroutable):
                    raise

                # One message can fail the batch, so each is tried alone.
                if len(unacked) > 1:
                    for one in unacked:
                        self.move([one], is_running)
                elif unacked:
                    unacked[0].is_stuck = True
                    log.warning(
                        "message %s cannot be copied to a hold queue: %s", unacked[0].message.id, exc, extra=_STUCK
                    )

    def _move(self, wanted: Sequence[UnackedDelivery], is_running: bool) -> None:
        table = self._table
        if wanted:
            self._copies.refuse_during_alarm()

        # `copy` is the id of a copy that is already in flight, or empty. `ensure_queue` may create the hold queue.
        movable = [one for one in wanted if not one.copy and not one.is_stuck and self.holds.ensure_queue(one)]

        with table.lock:
            # The wait for a hold queue can take seconds.
            unacked = [one for one in movable if table.deliveries.get(one.key) is one]
            for one in unacked:
                # A delivery that is not deduplicated yet may be a duplicate. With a later generation, its copy would
                # supersede the one that has already run, and run again. An alias is a new name for the same generation.
                one.copy = alias_of(one.copy_id) if one.needs_dedup else next_copy(one.copy_id)
                table.copies[one.copy] = one.key
                # If the copy arrives before the server confirms it, `DeliveryDispatcher._adopt_relayed_copy` replaces
                # None with the original's channel and tag. `_stored` or `_undo_copies` removes the entry.
                table.unconfirmed[one.copy] = None
            names = [one.copy for one in unacked]
            moves = [
                CopyRequest(
                    one,
                    one.proven_crashes,
                    is_running or one.is_start_recorded,
                    to=self.holds.name(one.consumer.feed.task_queue),
                )
                for one in unacked
            ]
        if not moves:
            return

        try:
            self._copies.send(moves, names)
        except BaseException as exc:
            self.holds.mark_unconfirmed({move.to for move in moves})
            with table.lock:
                self._undo_copies(unacked, names, isinstance(exc, StoreUnavailable) and exc.maybe_done)
            raise

        self.holds.note_stored({move.to for move in moves})
        self._stored(names)

    def _stored(self, sent: Sequence[str]) -> None:
        """Handle the server's confirms for these copy ids."""
        table = self._table
        with table.lock:
            originals = [table.unconfirmed.pop(name, None) for name in sent]
        # Acknowledge the original before the copy may run, so that a later connection loss leaves no duplicate.
        for inbound, tag in filter(None, originals):
            with suppress(*STORE_ERRORS):
                inbound.acknowledge([tag])

    def await_copies(self, unacked: Sequence[UnackedDelivery], wait_s: float = _COPY_S) -> None:
        """Wait up to `wait_s` for the copies that are in flight. Late copies still count. Raises StoreUnavailable."""
        deadline = time.monotonic() + wait_s
        while True:
            with self._table.lock:
                self.holds.process_incoming()
                if not any(one.copy in self._table.copies for one in unacked):
                    return
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                return
            self._connection.poll_events(min(left_s, _COPY_POLL_S))

    def await_moved(self, wait_s: float) -> None:
        """Wait for all copies in flight to hold queues, because closing earlier would leave both copy and original.

        If a confirmed copy does not arrive in time, its original is acknowledged. Raises StoreUnavailable.
        """
        table = self._table
        with table.lock:
            moving = [one for one in table.deliveries.values() if one.copy]
        if not moving:
            return
        self.await_copies(moving, wait_s)
        with table.lock:
            for unacked in moving:
                if unacked.copy in table.copies and unacked.copy not in table.unconfirmed:
                    del table.copies[unacked.copy]
                    unacked.copy = ""
                    self._dispatcher.drop(unacked)

    def unwanted(self) -> list[UnackedDelivery]:
        """Return the untaken deliveries from hold queues. If left there, they would look as if their node had died."""
        with self._table.lock:
            self.holds.process_incoming()
            return [
                one for one in self._table.deliveries.values() if one.consumer.feed.is_hold and not one.is_handed_out
            ]

    def _undo_copies(self, unacked: Sequence[UnackedDelivery], sent: Sequence[str], is_maybe_there: bool) -> None:
        """Undo the records of copies whose publish has failed.

        A copy that has arrived nevertheless has already replaced its original, which is now acknowledged. For any
        other, the original stays valid. If the server may have stored such a copy (`is_maybe_there`), it becomes an
        orphan. `is_orphan_needless` then decides whether it is discarded.
        """
        table = self._table
        for name in sent:
            former = table.unconfirmed.pop(name, None)
            if former is not None:
                self._dispatcher.done.append(former)
            elif name in table.copies:
                del table.copies[name]
                if is_maybe_there:
                    table.orphans[name] = False  # the value says whether the task has ended
        for one in unacked:
            if one.copy in sent:
                one.copy = ""

    # ---------------------------------------------------------------- hold queues

    def prepare(self, delivery: UnackedDelivery) -> bool:
        """Create the hold queue for a delivery if necessary, and return whether there is one. Raises StoreUnavailable."""
        self._copies.refuse_during_alarm()
        with self._working:
            return self.holds.ensure_queue(delivery)

    def resume(self) -> None:
        """Consume the hold queues again after a connection loss, to recover their messages. Raises a store error."""
        with self._working:
            self.holds.resume()

    def delete_queues(self) -> None:
        """See `HoldQueues.delete_queues`."""
        with self._working:
            self.holds.delete_queues()

    def old(self, before: float) -> list[UnackedDelivery]:
        """Return the deliveries received before the monotonic time `before` that can be relayed now, oldest first."""
        found: list[UnackedDelivery] = []
        with self._table.lock:
            for unacked in self._table.deliveries.values():
                if unacked.received_at > before:
                    break
                can_be_relayed = not unacked.copy and not unacked.owner and not unacked.is_stuck
                if can_be_relayed:
                    found.append(unacked)
        return found
