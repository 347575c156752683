"""The turns of durable steps in the buckets of `core/buckets.py`.

A step is charged only when its turn is due, as a task is, so holds and corrections apply to those that wait. It queues up
with the nodes, or they would always be faster. It does not yield to other steps, because a suspended step may come back
late: among steps, the queue only spreads the times at which they ask again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

from celeriac.core import buckets as rules
from celeriac.core.buckets import Asker, BucketRecord, Waiter
from celeriac.model.policy import SharedLimit

_WAITERS_MAX = 256
"""Bounds the size of a record. Further steps ask again at scattered times."""
_ABSENT_S = 2.0
_ABSENT_MAX_S = 60.0
"""Bounds on how late a step may be without losing its position. Its timer passes through the broker and the queue."""
_PATIENCE = 1 / 8
"""That time, and the scatter, grow by this share of the time for which it has waited."""
_RECHECK_SHARE = 1 / 3
"""A step asks again after this share of its expected wait, which a refund or a higher rate may shorten."""
_RECHECK_MIN_S = 60.0
_RECHECK_WITH_COST_MIN_S = 2.0
_WAIT_MAX_S = 3600.0
"""A longer wait counts as this, so that a step notices when an operator ends a mistaken hold."""


class StepTurn(NamedTuple):
    """The outcome of a step's request, with one record for each bucket."""

    records: Sequence[BucketRecord]
    retry_at: float | None = None
    """When to ask again, or None if the step may start."""


def decide_step(
    limits: Sequence[SharedLimit], records: Sequence[BucketRecord], asker: Asker, waited_s: float
) -> StepTurn:
    """Grant one start from all the buckets, or queue the step up in the one that it has to wait for longest."""
    buckets = [
        (limit, rules.at_interval(record, limit.interval_s)) for limit, record in zip(limits, records, strict=True)
    ]
    if all(_is_due(limit, record, asker) for limit, record in buckets):
        return StepTurn([rules.granted(limit, record, asker, 1) for limit, record in buckets])
    waits_s = [_wait_s(limit, record, asker, rules.waiters_before(record, asker)) for limit, record in buckets]
    index = waits_s.index(max(waits_s))
    wait_s = min(waits_s[index], _WAIT_MAX_S)
    changed = [rules.without_waiter(record, asker) for record in records]
    if len(changed[index].waiters) >= _WAITERS_MAX:
        scatter = crc32(asker.node.encode()) / 2**32
        return StepTurn(changed, asker.now + wait_s * _RECHECK_SHARE + (wait_s + waited_s * _PATIENCE) * scatter)
    limit, record = buckets[index]
    recheck_s = _RECHECK_MIN_S if limit.cost is None else _RECHECK_WITH_COST_MIN_S
    retry_at = asker.now + min(wait_s, max(recheck_s, wait_s * _RECHECK_SHARE))
    until = retry_at + min(_ABSENT_MAX_S, _ABSENT_S + waited_s * _PATIENCE)
    changed[index] = rules.queued(record, Waiter(asker.node, until, asker.cost(limit), is_step=True), asker.now)
    return StepTurn(changed, retry_at)


def _is_due(limit: SharedLimit, record: BucketRecord, asker: Asker) -> bool:
    nodes = [waiter for waiter in rules.waiters_before(record, asker) if not waiter.is_step]
    return _wait_s(limit, record, asker, nodes) <= asker.ahead_s


def _wait_s(limit: SharedLimit, record: BucketRecord, asker: Asker, before: Sequence[Waiter]) -> float:
    return rules.first_turn_at(limit, record, asker) + rules.cost_of(before) * limit.interval_s - asker.now
