"""The outcomes that wait for the result store, while the node goes on with tasks that need nothing from it."""

from __future__ import annotations

from collections.abc import Container, Sequence

from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.message import Bury, Delivery, Head, Receipt, Requeue, Settlement
from celeriac._core.model.stores.facts import BrokerFacts
from celeriac.worker.node.committer import ErrorReporter

_COUNT_MAX = 10_000
_RENEWED_COUNT_MAX = 1000
"""The limit on a broker where the lease of each message costs requests."""
_BYTES_MAX = 64 << 20
_BATCH_SIZE = 500


class DeferredOutcomes:
    """Settlements that are set aside during an outage. Their messages stay leased."""

    def __init__(self, facts: BrokerFacts, report: ErrorReporter) -> None:
        self.settlements: list[Settlement] = []
        self._report = report
        self._count_max = _COUNT_MAX if facts.lease == "connection" else _RENEWED_COUNT_MAX
        self._size_bytes = 0
        self._unstarted: list[Delivery] = []

    @property
    def is_waiting(self) -> bool:
        """Whether an outcome or an unstarted task waits for the store."""
        return bool(self.settlements or self._unstarted)

    @property
    def is_full(self) -> bool:
        """Whether the node has to stop taking messages."""
        return len(self.settlements) + len(self._unstarted) >= self._count_max or self._size_bytes >= _BYTES_MAX

    def set_aside(self, settlements: Sequence[Settlement], uncounted: Container[Receipt | None]) -> list[Settlement]:
        """Keep the settlements that need the store, as do the `uncounted` members of chords. Return the others."""
        was_full = self.is_full
        committable: list[Settlement] = []
        for settlement in settlements:
            if _needs_store(settlement) or settlement.receipt in uncounted:
                self.settlements.append(settlement)
                self._size_bytes += _size_bytes(settlement)
            else:
                committable.append(settlement)
        self._report_if_full(was_full)
        return committable

    def withhold(self, delivery: Delivery) -> None:
        """Keep a delivery without starting its task, which would run again if the worker stopped before the store is back."""
        was_full = self.is_full
        self._unstarted.append(delivery)
        self._size_bytes += len(delivery.message.body)
        self._report_if_full(was_full)

    def release_withheld(self) -> list[Settlement]:
        """Forget the withheld deliveries, and return the settlements that give them back."""
        deliveries = self._unstarted
        self._unstarted = []
        self._size_bytes -= sum(len(delivery.message.body) for delivery in deliveries)
        return [Settlement(delivery.receipt, Requeue()) for delivery in deliveries]

    def _report_if_full(self, was_full: bool) -> None:
        if self.is_full and not was_full:
            count = len(self.settlements) + len(self._unstarted)
            self._report(
                "too_many_outcomes", f"{count:,} tasks wait for the result store; taking no tasks until it answers"
            )

    def pop_batch(self) -> list[Settlement]:
        """Remove and return the oldest settlements, for one commit."""
        batch = self.settlements[:_BATCH_SIZE]
        del self.settlements[:_BATCH_SIZE]
        self._size_bytes -= sum(map(_size_bytes, batch))
        return batch


def is_likely_to_need_store(head: Head, task: TaskPolicy | None) -> bool:
    """Return whether the success of a call has a result, or may count toward a chord."""
    if task is None:
        return False
    ignores_result = task.ignore_result if head.ignore_result is None else head.ignore_result
    may_be_in_chord = head.linked and head.group is not None
    return may_be_in_chord or not ignores_result


def _needs_store(settlement: Settlement) -> bool:
    verdict = settlement.verdict
    return bool(settlement.records) or (isinstance(verdict, Bury) and verdict.failed)


def _size_bytes(settlement: Settlement) -> int:
    records_bytes = sum(len(record.payload) for record in settlement.records)
    return records_bytes + sum(len(message.body) for message in settlement.follow_ups)
