"""Which of a task's limits holds it up."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

from celeriac._client.protocols import AppLike
from celeriac._core.limits.buckets import bucket_id, free_permits, is_used_up
from celeriac._core.limits.definitions import NO_KEY, describe_amounts
from celeriac._core.limits.keys import Key
from celeriac._core.limits.lanes import is_kept_lane
from celeriac._core.limits.table import LimitTable, StoredBucket, keys_of_message, shown_key
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, key_label
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Message
from celeriac._core.rules.durations import duration_in_words


class HoldingLimits(NamedTuple):
    """What holds up a call."""

    text: str
    """Such as ``the limit 'provider' (500/m)``."""
    warning: str = ""
    """Sentences about a durable task that keeps one of its permits and has not run for long, if there is one."""

    def reason(self, place: str) -> str:
        """Return what follows the call's name in an answer. `place` is a clause on where the call waits."""
        text = f"is held back by {self.text}; {place}"
        return f"{text}. {self.warning}" if self.warning else text


def describe_holding_limits(
    app: AppLike, message: Message, limits: TaskLimits, accept: Collection[str]
) -> HoldingLimits | None:
    """Describe the limits of a call that are used up, or else all of them. Return None if it has none.

    Args:
        app: The app whose state store is read.
        message: The task's message.
        limits: The task's limits.
        accept: The formats in which the message's arguments may be decoded.
    """
    keys = keys_of_message(message, limits, accept) or {}
    shared = [(limit, keys.get(key_label(limit.by), NO_KEY)) for limit in limits.shared]

    with suppress(CeleriacError):  # the definitions are still worth naming
        if shared:
            table = LimitTable(app._celeriac.state_store.open("a cluster-wide limit"))
            buckets = table.observe_buckets([(limit, key.digest) for limit, key in shared])
            shared = [(bucket.limit, key) for bucket, (_, key) in zip(buckets, shared, strict=True)]
            now = app._celeriac.times.wall()
            urgency = app._celeriac.producer.unopened_broker().urgency_of(message.priority)
            used_up = [
                _describe(message.task, bucket.limit, key)
                + _describe_cause(bucket, now)
                + _describe_urgent(bucket, urgency, now)
                for bucket, (_, key) in zip(buckets, shared, strict=True)
                if is_used_up(bucket.limit, bucket.record, now)
            ]
            if used_up:
                return HoldingLimits(" and ".join(used_up), _first_warning(app, buckets))

    own_rate = [_own_rate(limits.interval_s)] if limits.interval_s else []
    texts = [*own_rate, *(_describe(message.task, limit, key) for limit, key in shared)]
    return HoldingLimits(" or ".join(texts)) if any(texts) else None


def _first_warning(app: AppLike, buckets: Sequence[StoredBucket]) -> str:
    """Return a warning about the first overdue holder in a full bucket, or an empty text."""
    full_buckets = [bucket for bucket in buckets if free_permits(bucket.limit, bucket.record) <= 0]
    holders = [permits for bucket in full_buckets for permits in bucket.named_holders]
    warnings = (app._celeriac.result_features.describe_overdue(app, permits) for permits in holders)
    return next(filter(None, warnings), "")


def bucket_names(app: AppLike, message: Message, accept: Collection[str]) -> dict[str, str]:
    """Return the names of a message's cluster-wide limits, by the ids of its buckets. An unknown key has no bucket."""
    task = app.tasks.get(message.task)
    limits = None if task is None else task._celeriac.policy.limits
    if limits is None or is_kept_lane(message.lane):
        return {}

    keys = {"": NO_KEY, **(keys_of_message(message, limits, accept) or {})}
    keyed = [(limit.name, keys.get(key_label(limit.by))) for limit in limits.shared]
    return {bucket_id(name, key.digest): name for name, key in keyed if key is not None}


def _describe_cause(bucket: StoredBucket, now: float) -> str:
    """Return a clause on why a bucket is used up, where its definition does not say so, or else an empty text."""
    limit = bucket.limit
    record = bucket.record
    if free_permits(limit, record) <= 0 and bucket.kept:
        return f", of which {_describe_holders(bucket)} keeps a permit until it ends or its own code waits"

    next_at = record.next_token_at(limit.interval_s)
    if limit.burst > 1 and limit.interval_s and next_at > now:
        cause = "a cooldown has emptied its burst" if record.cooldown_until > now else "its burst is spent"
        return f", which allows no start for {duration_in_words(next_at - now)} because {cause}"
    return ""


def _describe_holders(bucket: StoredBucket) -> str:
    """Return text such as ``the durable task shop.sync[7f3a]`` for the holders of a bucket's permits."""
    names = [f"{permits.task}[{permits.task_id}]" for permits in bucket.named_holders]
    if len(bucket.kept) == 1:
        return f"the durable task {names[0]}" if names else "a durable task"

    example = f", such as {names[0]}," if names else ""
    return f"each of {len(bucket.kept)} durable tasks{example}"


def _describe_urgent(bucket: StoredBucket, urgency: int, now: float) -> str:
    """Return a clause if a worker or a step is queued up at a bucket for work of a higher priority."""
    is_behind = any(waiter.urgency > urgency and waiter.until > now for waiter in bucket.record.waiters)
    return ", where work of a higher priority is next" if is_behind else ""


def _describe(task: str, limit: SharedLimit, key: Key) -> str:
    if limit.name == task:
        rate = _own_rate(limit.interval_s) if limit.interval_s else ""
        concurrency = f"its concurrency limit ({limit.concurrency_max} at a time)" if limit.concurrency_max else ""
        return " or ".join(filter(None, (rate, concurrency)))
    text = shown_key(limit, key)
    key_phrase = f" for {key_label(limit.by)} {text!r}" if text else ""
    return f"the limit {limit.name!r}{key_phrase} ({describe_amounts(limit)})"


def _own_rate(interval_s: float) -> str:
    return f"its rate limit (one start in {round(interval_s, 3):g} s)"
