"""The transaction with which the SQLite broker commits the outcomes of tasks.

A worker's node passes a batch of settlements to `SqliteBroker.settle`. One transaction applies the verdict of each
(acknowledge, requeue or bury), writes the results, inserts the follow-up messages, such as retries, and claims the next
messages. A crash therefore cannot leave a task acknowledged without its result or its follow-ups.

There are two versions of that transaction. Usually all verdicts are acknowledgements, and `settle_all_acks` handles
them in bulk. It raises `StaleReceipt` if the worker has lost one of the claims, which rolls the transaction back. In
that case, and for any other batch, the broker runs `settle_each`, which handles one settlement at a time and leaves out
those whose claims are lost.

Settling the first message of an ordered lane may free the lane, and then consumers have to be woken. A retry of that
first message instead takes over its position in the lane.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from celeriac._core.model.message import Ack, Bury, ClaimRequest, Receipt, Record, Requeue, Settlement
from celeriac.adapters.base.priorities import QueueOrder
from celeriac.adapters.sqlite import lanes
from celeriac.adapters.sqlite.claims import NOTHING_CLAIMED, QueueStatus, claim, queue_status
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.leases import SqliteLeaseOwner
from celeriac.adapters.sqlite.messages import (
    PackedMessage,
    QueueIds,
    any_cancellation,
    bury_acknowledged,
    insert,
    pack,
    queue_name,
    retry_in_lane,
    settle_acks,
    settle_one,
)
from celeriac.adapters.sqlite.results import write_records


class SettleTransaction:
    """The input and the outcome of one call of `SqliteBroker.settle`.

    The broker creates an instance, and has its connection run `settle_all_acks` or `settle_each` in a transaction.
    Either may run again after a rollback. After the commit, the broker reads from the attributes whom to notify
    (`records`, `touched`) and what to return (`stale`, `claimed_rows`).
    """

    def __init__(
        self,
        owner: SqliteLeaseOwner,
        queues: QueueIds,
        settlements: Sequence[Settlement],
        then_take: ClaimRequest | None,
        order: QueueOrder,
    ) -> None:
        self._owner = owner
        self._queues = queues
        self._settlements = settlements
        self._request = then_take
        self._order = order

        self._receipts: list[Receipt] = []
        self._packed: list[PackedMessage] = []
        self._packed_by_index: dict[int, list[PackedMessage]] = {}
        """The follow-ups in `_packed`, by the index of their settlement."""
        self.only_acks = True
        """True if every settlement is an acknowledgement, and none may be a retry in an ordered lane."""
        self.records: list[Record] = []
        self.stale: list[Receipt] = []
        self.claimed_rows = NOTHING_CLAIMED

        for index, one in enumerate(settlements):
            if one.receipt is not None:
                self._receipts.append(one.receipt)
            if type(one.verdict) is not Ack:
                self.only_acks = False
            if one.records:
                self.records += one.records
            if one.follow_ups:
                packed_messages = pack(one.follow_ups)
                self._packed_by_index[index] = packed_messages
                self._packed += packed_messages
                if any(packed.ordered for packed in packed_messages):
                    self.only_acks = False

        self.touched = {packed.queue for packed in self._packed} if self._packed else set[str]()
        """Queues whose consumers must be notified."""

    def settle_all_acks(self, conn: ClockedConnection) -> None:
        """Settle a batch of acknowledgements (the fast path). Raises StaleReceipt if one is no longer valid."""
        request = self._request
        freed = self._queues_with_ordered(conn) if self._owner.turns.is_used else None
        statuses: dict[str, QueueStatus] = {}
        if request is not None and request.queues:
            statuses = queue_status(conn, self._owner.node, request.queues)

        if self._receipts:
            status = next(iter(statuses.values()), None)
            has_cancellations = any_cancellation(conn) if status is None else status.has_cancellations
            settle_acks(conn, self._owner.node, self._receipts, has_cancellations)

        if self.records:
            write_records(conn, self.records)
        if self._packed:
            insert(conn, self._queues, self._packed)

        if request is not None:
            # Follow-ups and freed lanes may have made messages ready since the statuses were read.
            are_outdated = self._packed or freed
            current = None if are_outdated else statuses
            self.claimed_rows = claim(conn, self._owner, request, self._order, current)
        if freed:
            self._touch_freed(conn, freed)

    def _queues_with_ordered(self, conn: ClockedConnection) -> set[str]:
        """Return the queues in which these settlements may free an ordered lane."""
        return lanes.queues_of(conn, [receipt.key for receipt in self._receipts])

    def _touch_freed(self, conn: ClockedConnection, queues: Iterable[str]) -> None:
        """Add the queues in which lanes were freed to `touched`, unless this call has claimed all that they had."""
        self.touched.update(queue for queue in queues if lanes.has_ready(conn, queue))

    def settle_each(self, conn: ClockedConnection) -> None:
        """Settle messages one at a time, allowing any verdict and stale receipts."""
        self.stale = []
        requeued: set[str] = set()
        freed = self._queues_with_ordered(conn) if self._owner.turns.is_used else None
        # `effective` has the indexes of the settlements that are not stale. `retries` maps such an index to that of the
        # follow-up which has replaced the message in its ordered lane, and so must not be inserted too.
        effective: list[int] = []
        retries: dict[int, int] = {}

        for index, settlement in enumerate(self._settlements):
            if settlement.receipt is None:
                # There is no claim to settle, as for an at-most-once task, which was acknowledged before it ran.
                verdict = settlement.verdict
                if isinstance(verdict, Bury) and verdict.message is not None:
                    bury_acknowledged(conn, self._queues, verdict.message, verdict)
                effective.append(index)
                continue

            position = self._retry_in_lane(conn, settlement.receipt, settlement)
            if position is not None:
                retries[index] = position
                requeued.add(settlement.follow_ups[position].queue)
                effective.append(index)
                continue

            state = settle_one(conn, self._owner.node, settlement.receipt, settlement.verdict)
            if state is None:
                self.stale.append(settlement.receipt)
                continue
            effective.append(index)
            if isinstance(settlement.verdict, Requeue):
                requeued.add(queue_name(conn, state.queue))
                if settlement.verdict.keeps_turn:
                    # The lanes of a queue are served in turn. The task was not started, so its lane goes next again.
                    self._owner.turns.give_back(state.queue, state.rank, settlement.receipt.key)

        self._store_effects(conn, effective, retries)
        self.touched |= requeued

        if self._request is not None:
            self.claimed_rows = claim(conn, self._owner, self._request, self._order)
        if freed:
            self._touch_freed(conn, freed)

    def _retry_in_lane(self, conn: ClockedConnection, receipt: Receipt, settlement: Settlement) -> int | None:
        """Let a follow-up replace an acknowledged message in its ordered lane, and return its index if one did."""
        if type(settlement.verdict) is not Ack:
            return None
        for position, follow_up in enumerate(settlement.follow_ups):
            if follow_up.ordered and retry_in_lane(conn, self._owner.node, receipt, follow_up):
                return position
        return None

    def _store_effects(self, conn: ClockedConnection, effective: Iterable[int], retries: Mapping[int, int]) -> None:
        """Store the records and follow-ups of the `effective` settlements, except the follow-ups in `retries`."""
        self.records = []
        packed_messages: list[PackedMessage] = []
        for index in effective:
            self.records += self._settlements[index].records
            follow_ups = enumerate(self._packed_by_index.get(index, ()))
            packed_messages += [packed for position, packed in follow_ups if position != retries.get(index)]
        if self.records:
            write_records(conn, self.records)
        if packed_messages:
            insert(conn, self._queues, packed_messages)
        self.touched = {packed.queue for packed in packed_messages}
