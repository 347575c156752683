"""Which of a task's limits holds it up."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from celeriac._client.protocols import AppLike
from celeriac._core.limits.buckets import is_used_up
from celeriac._core.limits.definitions import NO_KEY, describe_amounts
from celeriac._core.limits.keys import Key
from celeriac._core.limits.table import LimitTable, keys_of_message, shown_key
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, key_label
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Message


def describe_holding_limits(app: AppLike, message: Message, limits: TaskLimits, accept: Collection[str]) -> str:
    """Return text such as ``the limit 'provider' (500/m)`` for the limits that are used up, or else for all.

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
            used_up = [
                _describe(message.task, bucket.limit, key)
                for bucket, (_, key) in zip(buckets, shared, strict=True)
                if is_used_up(bucket.limit, bucket.record, app._celeriac.times.wall())
            ]
            if used_up:
                return " and ".join(used_up)

    own_rate = [_own_rate(limits.interval_s)] if limits.interval_s else []
    return " or ".join([*own_rate, *(_describe(message.task, limit, key) for limit, key in shared)])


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
