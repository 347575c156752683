"""Which of a task's limits holds it up. Only a limit that is used up does."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from math import ceil
from typing import NamedTuple

from celeriac._client.protocols import AppLike
from celeriac._core.limits.buckets import bucket_id, is_used_up
from celeriac._core.limits.definitions import NO_KEY, describe_amounts
from celeriac._core.limits.keys import Key
from celeriac._core.limits.lanes import is_kept_lane
from celeriac._core.limits.table import LimitTable, StoredBucket, keys_of_message, shown_key
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, key_label
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Message
from celeriac._core.monitoring.worker_registry import LOST_S, WorkerRegistry
from celeriac._core.rules.durations import duration_in_words
from celeriac.result.holders import LimitHolder, describe_holders, find_holders, is_full
from celeriac.result.worker_answers import WorkerAnswers

_KEPT_NOTE = "A durable task keeps its permit until it ends or its own code waits"


class HoldingLimits(NamedTuple):
    """What holds up a call."""

    text: str
    """Such as ``the limit 'provider' (500/m)``."""
    note: str = ""
    """Sentences about a durable task that keeps one of its permits, if there is one."""
    holder_ids: tuple[str, ...] = ()
    rate: StoredBucket | None = None
    """The bucket whose rate alone holds up the call, if each start takes one token of it."""
    bucket_ids: frozenset[str] = frozenset()
    """The buckets that are known to be used up."""

    def reason(self, place: str) -> str:
        """Return what follows the call's name in an answer. `place` is a clause on where the call waits."""
        text = f"is held back by {self.text}; {place}"
        return f"{text}. {self.note}" if self.note else text


def describe_holding_limits(
    app: AppLike, message: Message, limits: TaskLimits, accept: Collection[str], workers: WorkerAnswers | None = None
) -> HoldingLimits | None:
    """Describe the limits of a call that are used up, or return None if none is.

    If none is known to be, the text names those whose use cannot be read, joined by "or".

    Args:
        app: The app whose state store is read.
        message: The task's message.
        limits: The task's limits.
        accept: The formats in which the message's arguments may be decoded.
        workers: They are asked for the running tasks that have the permits. Without them, only durable tasks are named.
    """
    keys = {"": NO_KEY, **(keys_of_message(message, limits, accept) or {})}
    keyed = [(limit, keys[key_label(limit.by)]) for limit in limits.shared if key_label(limit.by) in keys]
    unread = [(limit, NO_KEY) for limit in limits.shared if key_label(limit.by) not in keys]

    try:
        used_up = _read_used_up(app, message, keyed)
    except CeleriacError:  # the definitions are still worth naming
        used_up = []
        unread += keyed

    if used_up:
        held = _describe_used_up(app, message, used_up, workers)
        is_alone = len(used_up) == 1 and not (unread or limits.interval_s)
        bucket, _ = used_up[0]
        return held._replace(rate=bucket) if is_alone and _is_even_rate(bucket) else held

    texts = [_describe(message.task, limit, key) for limit, key in unread]
    if limits.interval_s and not _all_workers_lack_slot(app, message.queue):
        texts.insert(0, _own_rate(limits.interval_s))
    return HoldingLimits(" or ".join(texts)) if texts else None


def _read_used_up(
    app: AppLike, message: Message, keyed: Sequence[tuple[SharedLimit, Key]]
) -> list[tuple[StoredBucket, Key]]:
    """Return those buckets of a call that do not let it start now, each with its key."""
    if not keyed:
        return []
    table = LimitTable(app._celeriac.state_store.open("a cluster-wide limit"))
    buckets = table.observe_buckets([(limit, key.digest) for limit, key in keyed])
    now = app._celeriac.times.wall()

    def holds_up(bucket: StoredBucket) -> bool:
        if any(permits.task_id == message.id for permits in bucket.kept):  # it does not wait for its own permit
            return bucket.record.next_token_at(bucket.limit.interval_s) > now
        return is_used_up(bucket.limit, bucket.record, now)

    return [(bucket, key) for bucket, (_, key) in zip(buckets, keyed, strict=True) if holds_up(bucket)]


def _describe_used_up(
    app: AppLike, message: Message, used_up: Sequence[tuple[StoredBucket, Key]], workers: WorkerAnswers | None
) -> HoldingLimits:
    now = app._celeriac.times.wall()
    urgency = app._celeriac.producer.unopened_broker().urgency_of(message.priority)

    texts: list[str] = []
    holders: list[LimitHolder] = []
    for bucket, key in used_up:
        named = find_holders(app, bucket, workers) if is_full(bucket) else ()
        holders += named
        clauses = (
            describe_holders(bucket, named) + _describe_cause(bucket, now) + _describe_urgent(bucket, urgency, now)
        )
        texts.append(_describe(message.task, bucket.limit, key) + clauses)

    warning = next((holder.warning for holder in holders if holder.warning), "")
    has_kept = any(bucket.kept and is_full(bucket) for bucket, _ in used_up)
    return HoldingLimits(
        ", and also by ".join(texts),
        note=warning or (_KEPT_NOTE if has_kept else ""),
        holder_ids=tuple(dict.fromkeys(holder.task_id for holder in holders)),
        bucket_ids=frozenset(bucket.id for bucket, _ in used_up),
    )


def _is_even_rate(bucket: StoredBucket) -> bool:
    """Return whether a bucket lacks only tokens, of which each start takes one."""
    return bool(bucket.limit.interval_s) and bucket.limit.cost is None and not is_full(bucket)


def _all_workers_lack_slot(app: AppLike, queue: str) -> bool:
    """Return whether each worker of a queue says that its limits would let it start a task for which it has no slot.

    No store shows the use of a rate for each worker, so only this rules that rate out.
    """
    with suppress(CeleriacError):  # then it stays a possible cause
        since_at = app._celeriac.times.wall() - LOST_S
        records = WorkerRegistry(app._celeriac.state_store.open("the list of workers")).read()
        workers = [each for each in records if queue in each.queues and each.is_alive(since_at)]
        return bool(workers) and all(each.awaits_slot for each in workers)
    return False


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
    """Return a clause on why a bucket has no token, where its definition does not say so, or else an empty text."""
    limit = bucket.limit
    record = bucket.record
    if record.cooldown_until > now:
        return f", whose cooldown ends in {duration_in_words(ceil(record.cooldown_until - now))}"

    is_spent = limit.burst > 1 and record.next_token_at(limit.interval_s) > now
    return ", because its burst is spent" if is_spent else ""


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
