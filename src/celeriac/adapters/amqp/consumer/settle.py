"""Settlement of deliveries: acknowledge, requeue, or republish and then acknowledge.

The server requeues a message of a classic queue at its old position. A quorum queue counts such returns, and RabbitMQ 4
drops a message after twenty of them, so there a copy is published to the end instead. A copy is also used whenever
something must be recorded: an interrupted run, a delay, or a dead letter. The copy of an interrupted task bypasses a
backlog (`celeriac.adapters.amqp.consumer.front_queues`). A message that its task has rejected is rejected on the server
too (`celeriac.adapters.amqp.consumer.rejections`).

The original is acknowledged once the server has confirmed such a copy. A delivery whose relayed copy is in flight is
settled after a short wait for that copy, which would otherwise be delivered again.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

from msgspec.structs import replace

from celeriac._core.model.errors import BackendUnavailable, BrokerUnavailable
from celeriac._core.model.marks.attempts import Cause, after
from celeriac._core.model.message import Ack, Bury, Receipt, Requeue, Settlement, SettleResult, Verdict
from celeriac._core.model.stores.alarms import is_alarm
from celeriac.adapters.amqp.client.errors import ChannelRefused, is_not_permitted
from celeriac.adapters.amqp.client.publisher import Unroutable
from celeriac.adapters.amqp.consumer.dispatch import DeliveryDispatcher, Disposition
from celeriac.adapters.amqp.consumer.rejections import Rejections
from celeriac.adapters.amqp.consumer.republish import CopyRequest, Republisher
from celeriac.adapters.amqp.consumer.unacked import (
    UnackedDelivery,
    UnackedTable,
    acknowledge,
    tags_by_channel,
)
from celeriac.adapters.amqp.dead_letters import DeadLetterInfo
from celeriac.adapters.amqp.topology import DelaysRefused
from celeriac.adapters.base.errors import STORE_ERRORS, StoreRejected

log = logging.getLogger("celeriac.amqp")


class AmqpSettler:
    """The component that applies verdicts to deliveries. Thread-safe."""

    def __init__(self, dispatcher: DeliveryDispatcher, copies: Republisher, rejections: Rejections) -> None:
        self._rejections = rejections
        self._table = dispatcher.table
        self._dispatcher = dispatcher
        self._copies = copies
        self._has_kept = False
        """Whether `keep_locally` has logged a delivery before."""
        self._held_up: list[tuple[UnackedDelivery, Verdict]] = []
        """Untaken deliveries whose copies the server will store after its alarm. Here they would run a second time."""
        self.await_copies: Callable[[Sequence[UnackedDelivery]], object] = lambda _deliveries: None
        """Waits a short, bounded time for the in-flight copies of deliveries. The broker sets this and the next."""
        self.wake_maintenance: Callable[[], object] = lambda: None
        """The callback that requests a maintenance round."""

    def settle(self, settlements: Sequence[Settlement]) -> SettleResult:
        """Apply verdicts, and report the receipts that are no longer held as stale.

        After StoreUnavailable or StoreRejected, all deliveries are held as before, unless their connection was lost.
        """
        table = self._table
        if table.copies:
            self._await_copies(settlements)

        # Each delivery goes into one group. `acked` only need an acknowledgement. `back` return to this node's ready
        # queues and stay in the table. `others` are requeued on the server, or replaced by a copy.
        stale: list[Receipt] = []
        acked: list[UnackedDelivery] = []
        others: list[tuple[UnackedDelivery, Verdict]] = []
        back: dict[UnackedDelivery, Verdict] = {}
        is_node = self._dispatcher.is_node

        if any(one for one in settlements if one.follow_ups or one.records):
            raise StoreRejected(
                "RabbitMQ cannot commit records or follow-ups with a settlement: publish, write and settle in that order"
            )

        with table.lock:
            for settlement in settlements:
                receipt = settlement.receipt
                if receipt is None:
                    continue
                unacked = table.find(receipt)
                # A receipt may occur twice, and a delivery in `back` is still in the table.
                if unacked is None or (back and unacked in back):
                    stale.append(receipt)
                    continue
                verdict = settlement.verdict
                if type(verdict) is Ack:
                    table.remove(unacked, has_ended=True)
                    acked.append(unacked)
                elif is_node and _is_plain_requeue(verdict):
                    back[unacked] = verdict
                else:
                    table.remove(unacked)
                    others.append((unacked, verdict))

        if others:
            acked += self._requeue_or_bury(others, acked)
        if back:
            # This makes their receipts stale. It comes after the copies, because the caller repeats the whole call with
            # the same receipts if those fail.
            with table.lock:
                _requeue_locally(table, back)
            self._dispatcher.wake_listener()
            self.wake_maintenance()
        if acked:
            self._acknowledge(acked)
        return SettleResult(tuple(stale))

    def _requeue_or_bury(
        self, verdicts: list[tuple[UnackedDelivery, Verdict]], acked: Sequence[UnackedDelivery]
    ) -> list[UnackedDelivery]:
        """Apply verdicts in the order of delivery, and return the deliveries to acknowledge.

        After an error, these deliveries and those in `acked` are put back into the table.
        """
        verdicts.sort(key=lambda item: item[0].key)
        try:
            return self._copy_or_requeue(verdicts)
        except BaseException:
            with self._table.lock:
                for unacked in (*acked, *(one for one, _ in verdicts)):
                    self._table.restore(unacked)
            raise

    def _await_copies(self, settlements: Sequence[Settlement]) -> None:
        """Wait for in-flight copies, which would otherwise be redelivered after their originals are settled."""
        with self._table.lock:
            found = [self._table.find(one.receipt) for one in settlements if one.receipt is not None]
            moving = [one for one in found if one is not None and one.copy]
        if moving:
            self.await_copies(moving)

    def requeue_unwanted(self, unacked: Sequence[UnackedDelivery]) -> None:
        """Requeue deliveries that were never taken, without counting a crash. Raises as `settle`."""
        self._end([(one, Requeue()) for one in unacked])

    def delay(self, unacked: Sequence[UnackedDelivery]) -> None:
        """Move deliveries that are not due yet to the delay queues. Raises as `settle`."""
        self._end([(one, _LATER) for one in unacked])

    def finish_held_up(self) -> None:
        """Requeue or delay the untaken deliveries that an alarm has held up, once it has ended. Raises as `settle`."""
        if not self._held_up:
            return
        self._copies.refuse_during_alarm()

        with self._table.lock:
            held_up = self._held_up
            self._held_up = []
            self._dispatcher.pending_work.extend(
                (Disposition.DELAY, one) for one, verdict in held_up if verdict is _LATER
            )
        self.requeue_unwanted([one for one, verdict in held_up if verdict is not _LATER])

    def keep_locally(self, disposition: Disposition, unacked: UnackedDelivery, why: Exception) -> bool:
        """Keep a delivery that is not due yet in the process, after its move to the delay queues has failed with `why`.

        Returns False, and does nothing, if the caller should try again instead: the store was only unavailable, or the
        delivery needs more than a delay, such as the check for duplicates. An alarm may outlast the delay, so
        the delivery is kept then.
        """
        needs_only_delay = disposition is Disposition.DELAY and not unacked.needs_dedup
        is_outage = isinstance(why, (BrokerUnavailable, BackendUnavailable)) and not is_alarm(why)
        if not needs_only_delay or is_outage:
            return False

        with self._table.lock:
            if self._table.deliveries.get(unacked.key) is unacked:
                self._dispatcher.keep(unacked)

        text = "message %s of queue %s waits in this worker until it is due, because the server cannot delay it: %s"
        # During an alarm, or without permission, this applies to every delayed message. Only the first is a warning.
        is_repeat = (isinstance(why, DelaysRefused) or is_alarm(why)) and self._has_kept
        self._has_kept = True
        level = logging.DEBUG if is_repeat else logging.WARNING
        log.log(level, text, unacked.message.id, unacked.consumer.feed.task_queue, why, extra=_NOT_COPIED)
        return True

    def _end(self, unacked: Sequence[tuple[UnackedDelivery, Verdict]]) -> None:
        """Apply verdicts to deliveries that no caller has taken.

        After an error they are put back into the table. Requeued ones are offered to `take` again, and those that were
        to be delayed are left to the caller. If an alarm holds up copies that are already written, nothing is raised,
        and the deliveries wait for `finish_held_up`.
        """
        table = self._table
        with table.lock:
            mine = [(one, verdict) for one, verdict in unacked if table.deliveries.get(one.key) is one]
            for one, _ in mine:
                table.remove(one)

        try:
            acked = self._copy_or_requeue(mine)
        except BaseException as exc:
            with table.lock:
                for one, _ in mine:
                    table.restore(one)
                if is_alarm(exc) and _may_have_stored(exc, len(mine)):
                    self._held_up += mine
                    return

                for one, verdict in mine:
                    if verdict is not _LATER and not one.is_handed_out and not one.inbound.is_closed:
                        self._dispatcher.offer(one)
            raise

        if acked:
            self._acknowledge(acked)

    def _copy_or_requeue(self, others: Sequence[tuple[UnackedDelivery, Verdict]]) -> list[UnackedDelivery]:
        """Publish the copies that the verdicts need, and requeue or reject. Return the deliveries to acknowledge.

        A delivery is requeued (`back`) if there is nothing to record and the server keeps its position. It is finished
        (`done`) if its task has rejected it and it needs no dead letter. Any other needs a copy (`moves`), and is
        finished once that is stored. A finished delivery is acknowledged, except that a rejected one is rejected on the
        server if it is still in its task queue.
        """
        back: list[UnackedDelivery] = []
        done: list[UnackedDelivery] = []
        moves: list[CopyRequest] = []
        rejected = {one for one, verdict in others if isinstance(verdict, Bury) and verdict.by_task}

        for unacked, verdict in others:
            if unacked in rejected:
                self._rejections.forward(unacked)
            if unacked in rejected and not self._rejections.needs_dead_letter(unacked):
                done.append(unacked)
                continue

            needs_no_copy = _is_unchanged(unacked, verdict) and _keeps_position(unacked)
            if needs_no_copy and not self._copies.returns_as_new(unacked):
                back.append(unacked)
            else:
                has_backlog = unacked.consumer.feed.task_queue in self._table.backlogs
                moves.append(_copy_request(unacked, verdict, has_backlog=has_backlog))

        # If a full queue refuses a copy, the original is requeued, or kept in the process if there is something to
        # record.
        verdicts = dict(others)
        refused = self._move(moves) if moves else ()
        for move in moves:
            if move.delivery not in refused:
                done.append(move.delivery)
            elif _is_unchanged(move.delivery, verdicts[move.delivery]):
                back.append(move.delivery)
            else:
                self._keep_refused(move)

        self._requeue(back)
        to_reject = {one for one in done if one in rejected and one.is_in_task_queue}
        self._reject(to_reject)
        return [one for one in done if one not in to_reject]

    def _move(self, moves: Sequence[CopyRequest]) -> set[UnackedDelivery]:
        """Call `Republisher.move`. If that fails, note the deliveries that may have a copy nevertheless."""
        try:
            return self._copies.move(moves)
        except BaseException as exc:
            if _may_have_stored(exc, len(moves)):
                for move in moves:
                    move.delivery.may_be_copied = True
            raise

    def _keep_refused(self, move: CopyRequest) -> None:
        """Keep a delivery in the process, with all that its copy would have recorded, because its queue is full."""
        unacked = move.delivery
        with self._table.lock:
            self._table.restore(unacked)
            if move.only_delays:
                self._dispatcher.keep(unacked)
                return

            unacked.is_handed_out = False
            unacked.is_start_recorded = False
            unacked.needs_copy = True
            unacked.crashes = move.crashes
            unacked.history = after(unacked.history, move.cause)
            unacked.attempt += 1
            unacked.redelivered = True
            unacked.message = replace(unacked.message, eta_at=time.time() + move.after_s)
            self._dispatcher.keep(unacked)

    def _requeue(self, back: Sequence[UnackedDelivery]) -> None:
        with self._table.lock:
            # The server marks a requeued message as redelivered, as it does after a crash. The note tells this process
            # that the task has not run. A delivery whose task may have run elsewhere gets no such note.
            for unacked in back:
                if not (unacked.maybe_started or unacked.may_be_copied):
                    self._table.note_returned(unacked)
        for inbound, tags in tags_by_channel((one.inbound, one.tag) for one in back).items():
            # A closed channel has already requeued its deliveries.
            with suppress(*STORE_ERRORS):
                inbound.requeue(tags)

    def _reject(self, rejected: Collection[UnackedDelivery]) -> None:
        for inbound, tags in tags_by_channel((one.inbound, one.tag) for one in rejected).items():
            # The server delivers the messages of a closed channel again.
            with suppress(*STORE_ERRORS):
                inbound.reject(tags)

    def _acknowledge(self, done: Sequence[UnackedDelivery]) -> None:
        with self._table.lock:
            self._table.note_done(done)
        inbound = done[0].inbound
        tags = [one.tag for one in done if one.inbound is inbound]
        if len(tags) < len(done):
            acknowledge([(one.inbound, one.tag) for one in done])
        elif not inbound.is_closed:
            inbound.acknowledge(tags)


_NOT_COPIED = {"action": "amqp_not_copied"}
_UNSTARTED = Requeue()
"""Equal to any requeue without a delay, a crash or an interrupted run. `_LATER` is equal to it too."""
_LATER = Requeue()
"""A sentinel, compared by identity: requeue the delivery when it is due instead of at once."""


def _may_have_stored(error: BaseException, count: int) -> bool:
    """Return whether the server may have stored some of `count` messages, although their publish has failed."""
    if isinstance(error, BrokerUnavailable):
        return error.maybe_sent
    is_refused_batch = count > 1 and isinstance(error, (ChannelRefused, Unroutable))
    return is_refused_batch and not is_not_permitted(error)


def _is_plain_requeue(verdict: Verdict) -> bool:
    """Return whether the verdict allows immediate redelivery without counting a crash."""
    return isinstance(verdict, Requeue) and not verdict.crashed and verdict.after_s <= 0


def _is_unchanged(unacked: UnackedDelivery, verdict: Verdict) -> bool:
    """Return whether a delivery goes back with nothing to record."""
    is_unstarted_requeue = verdict is not _LATER and verdict == _UNSTARTED
    # A delivery with crashes needs a copy too. If it were requeued, the next node would take the redelivery for a sign
    # that its task was started yet again.
    return is_unstarted_requeue and not unacked.needs_copy and not unacked.crashes


def _keeps_position(unacked: UnackedDelivery) -> bool:
    """Return whether the server requeues an unchanged delivery, instead of a copy going to the end."""
    feed = unacked.consumer.feed
    return not feed.is_hold and (feed.kind == "classic" or feed.is_single_active)


def _requeue_locally(table: UnackedTable, back: dict[UnackedDelivery, Verdict]) -> None:
    """Put requeued deliveries back in the local ready queues, so that the node takes them first.

    If the node does not take them, the maintenance thread returns them to the server. Doing that at once would only
    make the server push them here again while the consumers are active.
    """
    for unacked, verdict in back.items():
        if unacked.key not in table.deliveries:  # its channel has closed
            continue

        unacked.is_handed_out = False
        unacked.is_start_recorded = False
        if isinstance(verdict, Requeue) and verdict.interruption:
            unacked.history = after(unacked.history, verdict.interruption)
            unacked.needs_copy = True
        unacked.attempt += 1
        unacked.redelivered = True
        unacked.consumer.feed.ready.append(unacked)

    for ready in {one.consumer.feed.queue: one.consumer.feed.ready for one in back}.values():
        in_order = sorted(ready, key=lambda unacked: unacked.sort_key)
        ready.clear()
        ready.extend(in_order)


def _copy_request(unacked: UnackedDelivery, verdict: Verdict, has_backlog: bool) -> CopyRequest:
    # An earlier attempt, whose confirm was late or lost, may have stored a copy too. This one is then a possible repeat.
    is_interrupted = isinstance(verdict, Requeue) and bool(verdict.interruption)
    if unacked.may_be_copied and not (unacked.history or is_interrupted):
        unacked.history = after(0, Cause.REDELIVERED)

    crashes = unacked.crashes
    if isinstance(verdict, Bury):
        # Only a parked message keeps its run history. A dead letter that is revived starts as a new call.
        death_info = DeadLetterInfo(
            verdict.reason, time.time(), crashes + verdict.crashed, verdict.parked, unacked.history * verdict.parked
        )
        return CopyRequest(unacked, crashes, death_info=death_info)

    if isinstance(verdict, Requeue):
        # A task that was or may have been interrupted goes through the front queue, to bypass the backlog.
        is_urgent = has_backlog and (unacked.maybe_started or unacked.needs_copy or bool(verdict.interruption))
        return CopyRequest(
            unacked,
            crashes + verdict.crashed,
            after_s=verdict.after_s,
            by_front=is_urgent,
            cause=verdict.interruption,
            only_delays=verdict is _LATER,
        )
    return CopyRequest(unacked, crashes)
