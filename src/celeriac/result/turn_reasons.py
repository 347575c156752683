"""How the turns of keys and the priorities of other calls delay a waiting call."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

from celeriac._client.protocols import AppLike
from celeriac._core.limits.lanes import LIMIT, lane_weights, sublane_of
from celeriac._core.limits.weights import stored_weights
from celeriac._core.model.calls.policy import key_label
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Message
from celeriac._core.model.ports.lanes import Lane, Lanes, LaneWeights
from celeriac.result.limit_reasons import HoldingLimits, bucket_names

_LANES_MAX = 20
"""How many of the queue's longest lanes are compared with that of the call."""


def describe_turns(
    app: AppLike,
    lanes: Lanes,
    message: Message,
    lane: Lane,
    *,
    limit: HoldingLimits | None,
    key: str,
    accept: Collection[str],
) -> str:
    """Return clauses, each beginning with a semicolon, on what else decides when a ready message in a keyed lane starts.

    They follow the order of delivery: its priority, the weight of its key, and its turn within the key. `limit` is what
    holds up the call, and `key` has the words for its key.
    """
    others = [each for each in lanes.largest_lanes(message.queue, _LANES_MAX) if each.name != lane.name]
    rivals = [other for other in others if _competes(app, message, limit, other, accept)]
    clauses = (
        _describe_priority(app, lanes, message, [lane, *others], key, accept),
        _describe_weight(read_weights(app), lane, rivals, key),
        _describe_sublane(app, message, key),
    )
    return "".join(f"; {clause}" for clause in clauses if clause)


def _describe_priority(
    app: AppLike, lanes: Lanes, message: Message, compared: Sequence[Lane], key: str, accept: Collection[str]
) -> str:
    """Name a call of higher priority that has the same key, or waits for one of the same limits."""
    own_urgency = lanes.urgency_of(message.priority)
    own_buckets = bucket_names(app, message, accept)
    for lane in compared:
        if lane.first is None or lane.first.state != "ready":
            continue
        first = lane.first.message
        if lanes.urgency_of(first.priority) <= own_urgency:
            continue

        if shared_ids := own_buckets.keys() & bucket_names(app, first, accept).keys():
            return f"a call of {first.task} with a higher priority waits for the limit {own_buckets[min(shared_ids)]!r} too"
        if lane.name == message.lane:
            return f"a call of {first.task} with {key} has a higher priority"
    return ""


def _competes(
    app: AppLike, message: Message, limit: HoldingLimits | None, other: Lane, accept: Collection[str]
) -> bool:
    """Return whether the next call of another lane waits for the same thing as a call: one limit, or a slot."""
    if other.first is None:
        return False
    first = other.first.message
    if limit is None and not other.name.startswith(LIMIT):
        return True

    if limit is not None and not limit.bucket_ids:  # such as a rate for each worker
        return first.task == message.task
    wanted_ids = bucket_names(app, message, accept).keys() if limit is None else limit.bucket_ids
    return not bucket_names(app, first, accept).keys().isdisjoint(wanted_ids)


def _describe_weight(weights: LaneWeights, lane: Lane, others: Sequence[Lane], key: str) -> str:
    weight = weights.of(lane.name)
    highest = max((weights.of(other.name) for other in others if other.waiting), default=1)
    if highest > weight:
        return f"{key} has the weight {weight}, and another key that it takes turns with has {highest}"
    return f"{key} has the weight {weight}" if weight > 1 else ""


def read_weights(app: AppLike) -> LaneWeights:
    """Return the weights of lanes, which are none if they cannot be read."""
    with suppress(CeleriacError):  # the rest is still worth saying
        stored = stored_weights(app._celeriac.state_store.open("weights"))
        return lane_weights({lane: each.weight for lane, each in stored.items()})
    return LaneWeights()


def _describe_sublane(app: AppLike, message: Message, key: str) -> str:
    if not sublane_of(message):
        return ""
    task = app.tasks.get(message.task)
    rule = None if task is None else task._celeriac.policy.lane
    label = key_label(rule.then_by) if rule is not None and rule.then_by else "then_by"
    return f"within {key}, the values of {label} take turns"
