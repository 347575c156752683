"""Deciding when a durable step may start under its rate limits.

The bucket of a cluster-wide rate limit has the time of the next token and a queue of those that wait for one
(`_core/limits/buckets.py`, imported here as `rules`). Nodes ask for tokens on behalf of tasks, and the steps of durable
tasks ask for their own. A step that is refused is told when to ask again, and its task is usually suspended until then.

Under a limit with a `cost`, a start is charged that many tokens: at one token a second, a cost of 10 puts the next
token 10 seconds later. A running task or step can move the next token in two ways (`_client/named_limits.py`):

- A correction replaces its charge with the true cost. A true cost of 4 instead of 10 is a refund, and brings the next
  token up to 6 seconds forward. A higher cost postpones the token.
- A cooldown allows no start for a time, for example because a provider has answered with ``Retry-After``.

These rules apply:

- A step is charged only when its token is due, as a task is. A waiting step has no token yet, so a cooldown or a
  correction also affects the steps that are already waiting.
- A step joins the same queue as the nodes. Otherwise the nodes would always take a free token before it.
- A step gives way to every more urgent step in the queue, even if that leaves a token unused until it comes back.
- It does not give way to equally urgent steps that are ahead of it, because they are suspended and may come back late.
  Among those, the queue only spreads the times at which they ask again.
- The exception is a step whose fair lane has had the latest token. It gives way to the steps of other lanes that are
  ahead of it, so that one lane cannot take all tokens. A step also gives way to those with a higher weight that are
  ahead of it, because they have queued up there after it was told when to ask again.
- Each fair lane has one turn in a round. A new step is ``1 / weight`` of a round after the last one of its lane, or
  after the current round if that is later. A lane with the weight 3 thus starts three steps in each round.

Steps use the same types as nodes, so two fields have another meaning for them. `node` in `Asker` and `Waiter`
identifies the step, by a digest of its task's id. `line`, there and in `BucketRecord`, is a digest of its fair lane.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from operator import attrgetter
from typing import NamedTuple
from zlib import crc32

from msgspec.structs import replace

from celeriac._core.limits import buckets as rules
from celeriac._core.limits.buckets import Asker, BucketRecord, Waiter
from celeriac._core.model.calls.policy import SharedLimit

_WAITERS_MAX = 256
"""Bounds the size of a record. Further steps ask again at scattered times."""
_ABSENT_S = 2.0
_ABSENT_MAX_S = 60.0
"""Bounds on how late a step may be without losing its position. Its timer passes through the broker and the queue."""
_GROWTH_SHARE = 1 / 8
"""The share of a step's wait so far that is added to `_ABSENT_S`, the time by which it may be late.

For a step that finds the queue full, the same amount widens the range over which its next request is scattered.
"""
_RECHECK_SHARE = 1 / 3
"""A step asks again after this share of its expected wait, which a refund or a higher rate may shorten."""
_RECHECK_MIN_S = 60.0
_RECHECK_WITH_COST_MIN_S = 2.0
"""The least time before a step asks again, unless its token comes sooner. The second is for a limit with a `cost`."""
_WAIT_MAX_S = 3600.0
"""A longer wait counts as this, so that a step notices when an operator ends a mistaken hold."""


class StepToken(NamedTuple):
    """The outcome of a step's request, with one record for each bucket."""

    records: Sequence[BucketRecord]
    retry_at: float | None = None
    """When to ask again, or None if the step may start."""


def decide_step(
    limits: Sequence[SharedLimit], records: Sequence[BucketRecord], asker: Asker, waited_s: float
) -> StepToken:
    """Grant one start from all the buckets, or queue the step up in the one that it has to wait for longest.

    `records` has the stored record for each of `limits`. `waited_s` is how long the step has waited for this token.
    """
    # Each limit is paired with a working copy of its record.
    buckets = [
        (limit, rules.at_interval(record, limit.interval_s)) for limit, record in zip(limits, records, strict=True)
    ]
    if all(_is_due(limit, record, asker) for limit, record in buckets):
        return StepToken([_granted(limit, record, asker) for limit, record in buckets])

    # The step is refused. Its wait in a bucket depends on its position, so each working copy in whose queue the step is
    # new gets a placeholder with ``until=inf``, which shows where the step would wait.
    buckets = [(limit, _with_position(record, asker)) for limit, record in buckets]
    waits_s = [_wait_s(limit, record, asker, rules.waiters_before(record, asker)) for limit, record in buckets]
    index = waits_s.index(max(waits_s))
    wait_s = min(waits_s[index], _WAIT_MAX_S)

    # `changed` has the records to store. It starts from `records`, which have no placeholders. The step waits in one
    # bucket only, so it leaves all of them first.
    changed = [rules.without_waiter(record, asker) for record in records]
    limit, record = buckets[index]
    if len(rules.waiters_before(record, asker)) >= _WAITERS_MAX:
        # The queue has no room for this step. A fraction from 0 to 1 that depends on its task spreads the times at
        # which such steps ask again.
        scatter = crc32(asker.node.encode()) / 2**32
        return StepToken(changed, asker.now + wait_s * _RECHECK_SHARE + (wait_s + waited_s * _GROWTH_SHARE) * scatter)

    recheck_s = _RECHECK_MIN_S if limit.cost is None else _RECHECK_WITH_COST_MIN_S
    retry_at = asker.now + min(wait_s, max(recheck_s, wait_s * _RECHECK_SHARE))
    # The step keeps its position in the queue until this time, and loses it if it has not asked again by then.
    until = retry_at + min(_ABSENT_MAX_S, _ABSENT_S + waited_s * _GROWTH_SHARE)
    position = next((each for each in record.waiters if each.node == asker.node), None) or _placeholder(record, asker)
    waiter = replace(position, until=until, cost=asker.cost(limit), urgency=asker.urgency, weight=asker.weight)
    # This is the only working copy that is stored. The real waiter replaces its placeholder, at the same position.
    changed[index] = rules.queued(record, waiter, asker.now)
    return StepToken(changed, retry_at)


def without_step(record: BucketRecord, node: str) -> BucketRecord:
    """Return the record in which the step with this `Asker.node` does not wait."""
    return replace(record, waiters=tuple(waiter for waiter in record.waiters if waiter.node != node))


def _with_position(record: BucketRecord, asker: Asker) -> BucketRecord:
    """Return the record with a placeholder for a step that is new to its queue.

    If the queue is then too long, the steps beyond `_WAITERS_MAX` are dropped, possibly the new one. Nodes are kept.
    """
    waiters = [waiter for waiter in record.waiters if waiter.until > asker.now]
    if any(waiter.node == asker.node for waiter in waiters):
        return record

    equals = [waiter for waiter in waiters if waiter.urgency == asker.urgency]
    others = [waiter for waiter in waiters if waiter.urgency != asker.urgency]
    placeholder = _placeholder(record, asker)
    later = (position for position, waiter in enumerate(equals) if waiter.round > placeholder.round)
    equals.insert(next(later, len(equals)), placeholder)

    waiters = sorted([*equals, *others], key=attrgetter("urgency"), reverse=True)
    nodes = [waiter for waiter in waiters[_WAITERS_MAX:] if not waiter.is_step]
    return replace(record, waiters=(*waiters[:_WAITERS_MAX], *nodes))


def _placeholder(record: BucketRecord, asker: Asker) -> Waiter:
    """Return the waiter of a step that is new to a queue, with its round."""
    own_rounds = [
        waiter.round
        for waiter in record.waiters
        if waiter.line == asker.line and waiter.urgency == asker.urgency and waiter.until > asker.now
    ]
    own_round = max([record.round, *own_rounds]) + 1 / asker.weight
    return Waiter(asker.node, until=inf, is_step=True, line=asker.line, urgency=asker.urgency, round=own_round)


def _granted(limit: SharedLimit, record: BucketRecord, asker: Asker) -> BucketRecord:
    """Return the record after a step's start, which may begin a later round."""
    own_rounds = [waiter.round for waiter in record.waiters if waiter.node == asker.node]
    return replace(rules.granted(limit, record, asker, 1), round=max([record.round, *own_rounds]))


def _is_due(limit: SharedLimit, record: BucketRecord, asker: Asker) -> bool:
    """Return whether a step may start. The module's docstring says to which waiters it gives way."""
    had_latest_token = record.line == asker.line
    before = [
        waiter
        for waiter in rules.waiters_before(record, asker)
        if not waiter.is_step
        or waiter.urgency > asker.urgency
        or waiter.weight > asker.weight
        or (had_latest_token and waiter.line != asker.line)
    ]
    # A token is granted up to `ahead_s` before it is due, which leaves time for the state store's answer.
    return _wait_s(limit, record, asker, before) <= asker.ahead_s


def _wait_s(limit: SharedLimit, record: BucketRecord, asker: Asker, before: Sequence[Waiter]) -> float:
    """Return the time until the asker's token, if the waiters in `before` have theirs first. It may be negative."""
    return rules.first_token_at(limit, record, asker) + rules.cost_of(before) * limit.interval_s - asker.now
