"""The lane of a call: from the task's `fair_by`, `ordered_by` or `limit_by`, or the call's `fair_key` or `order_key`.

A *lane* is the part of a queue that holds the calls of one key, such as one tenant. Its name begins with its kind, and
ends with a hash of the key, the *digest*, as in ``fair:tenant:ded3b73d...``. An empty name means no lane.

- Fair lanes (`FAIR`) take turns.
- The calls of an ordered lane (`ORDER`) run one at a time, in the order of sending.
- A limit lane holds the calls that have the same keys under their task's limits.

In an app that encrypts, a secret goes into the digests (`celeriac._client.key_secret`). Reading that secret may need
the state store, so computing a lane can raise BrokerUnavailable.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

from msgspec.structs import replace

from celeriac._client.key_secret import key_secret
from celeriac._client.other_brokers import producer_for
from celeriac._client.protocols import AppLike
from celeriac._core.limits.definitions import (
    LIMIT_COSTS_HEADER,
    LIMIT_KEYS_HEADER,
    joint_digest,
    limit_costs,
    limit_keys,
)
from celeriac._core.limits.lanes import FAIR, LANE_HEADER, ORDER, is_kept_lane, keyed_lane, lane_of, limit_lane
from celeriac._core.model.calls.call import Call, RequestFields
from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.marks.internal_tasks import ServedTask, served_in
from celeriac._core.rules.options import check_lane_options, require_lanes

_CLOCK_SKEW = timedelta(seconds=1)
"""How long after its expiry a retry is made due, so that even a worker whose clock is behind finds it expired."""


def with_lane(app: AppLike, policy: TaskPolicy, call: Call, options: Mapping[str, Any], is_sent: bool) -> Call:
    """Return a call with its lane.

    Args:
        app: The app.
        policy: The task's policy.
        call: The prepared call.
        options: The caller's own options. An ordered call silently loses a priority that comes from anywhere else.
        is_sent: False if the call runs in this process.

    Raises:
        TypeError, ValueError: The key is invalid, or does not fit the task or the other options.
        BrokerMisconfigured: The call is ordered, and the broker cannot keep an order.
    """
    check_lane_options(policy, options)
    if not is_sent:
        policy = without_secret(policy)

    option = next((name for name in ("order_key", "fair_key") if options.get(name) is not None), None)
    call = _with_limit_lane(policy, call)
    if option is None and policy.lane is None:
        return call

    try:
        task_lane = "" if policy.lane is None else lane_of(policy, call.args, call.kwargs)
        if option is None:
            lane = task_lane
        else:
            secret = key_secret(app.conf) if is_sent else b""
            lane = _lane_of_key(policy, option, options[option], secret)
    except TypeError as exc:
        raise TypeError(f"task {call.task}: {exc}") from None

    if policy.is_durable and lane.startswith(ORDER):
        raise ValueError(
            f"task {call.task}: order_key cannot go with durable=True, because a suspension unlocks its lane; "
            "use fair_key, or one task for each key"
        )
    if task_lane and lane != task_lane:
        raise ValueError(f"task {call.task}: {option} is not the key that its arguments give; leave it out")
    if is_sent:
        require_lanes(producer_for(app, options).facts(), call.task, is_ordered=lane.startswith(ORDER))

    return _in_lane(call, lane)


def with_retry_lane(policy: TaskPolicy, call: Call, lane: str) -> Call:
    """Return the retry of a message from `lane`, in the lane that the retry belongs to.

    - An ordered call stays in its lane, whatever its arguments are now.
    - A task that declares a key gets the lane of its present arguments.
    - A call that was sent with `fair_key` stays in its lane.
    - Any other call gets the lane of its limits, or else stays where it was.
    """
    # A *kept lane* is for durable tasks that already hold their permits under a concurrency limit, and so must not wait
    # for it again. Only the node moves a message there. The header still has the lane that the sender chose.
    if is_kept_lane(lane):
        lane = str(call.headers.get(LANE_HEADER, ""))
    call = _with_limit_lane(policy, call)
    if not lane.startswith(ORDER):
        if policy.lane is not None:
            with suppress(BrokerUnavailable):  # without the secret, it stays in its lane
                lane = lane_of(policy, call.args, call.kwargs)
        elif not lane.startswith(FAIR):
            lane = call.lane or lane
    elif call.eta is not None and call.expires is not None and call.eta - call.expires > _CLOCK_SKEW:
        # This ordered retry expires before it is due, so it will never run. The later calls of its lane wait for it, so
        # it is made due just after its expiry, when a worker can discard it.
        call = replace(call, eta=call.expires + _CLOCK_SKEW)
    return _in_lane(call, lane) if lane else call


def as_served(policy: TaskPolicy, fields: RequestFields) -> ServedTask:
    """Return the name, priority and fair lane of a running task, as a `ServedTask`.

    Some built-in tasks, such as ``celery.notify``, do work for another task, which is called the *served* task. Their
    messages carry this description in a header, so that they are scheduled like that task (`scheduled_as_served`).
    """
    # The fair lane is looked for in three places. The first is the message's present lane. The second is its header,
    # because a limit may have moved the message to another lane. The third is its arguments, because a sender that does
    # not know the task gives the message no lane.
    lanes = (fields.lane, str(fields.headers.get(LANE_HEADER)))
    lane = next((lane for lane in lanes if lane.startswith(FAIR)), "")
    return ServedTask(policy.name, fields.priority, lane or declared_fair_lane(policy, fields.args, fields.kwargs))


def declared_fair_lane(policy: TaskPolicy, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return the lane of a call under `fair_by`, or "" if it has none or that cannot be told."""
    if policy.lane is not None and not policy.lane.is_ordered:
        with suppress(TypeError, BrokerUnavailable):
            return lane_of(policy, args, kwargs)
    return ""


def scheduled_as_served(call: Call) -> Call:
    """Return the call of an internal task with the priority and the lane of the task that it works for."""
    served = served_in(call.headers)
    if served is None:
        return call
    if served.priority is not None:
        call = replace(call, priority=served.priority)
    return _in_lane(call, served.fair_lane) if served.fair_lane else call


def without_secret(policy: TaskPolicy) -> TaskPolicy:
    """Return the policy for a call that is not sent, and so must not need the store that has the secret of digests."""
    # Calling `bytes` returns the empty secret.
    lane = None if policy.lane is None else replace(policy.lane, read_secret=bytes)
    limits = None if policy.limits is None else replace(policy.limits, read_secret=bytes)
    return replace(policy, lane=lane, limits=limits)


def _lane_of_key(policy: TaskPolicy, option: str, key: object, secret: bytes) -> str:
    """Return the lane for the value of the call option `order_key` or `fair_key`.

    A value that is not a mapping gets the names of the task's own key, so that it gives the same lane as equal
    arguments.
    """
    if not isinstance(key, Mapping):
        names = ("key",) if policy.lane is None else policy.lane.names
        values = key if len(names) > 1 and isinstance(key, (list, tuple)) else (key,)
        key = dict(zip(names, values, strict=False))
    kind = ORDER if option == "order_key" else FAIR
    return keyed_lane(kind, key, secret)


def _with_limit_lane(policy: TaskPolicy, call: Call) -> Call:
    """Return a call with the costs and keys of its limits, and in their lane. A fair or ordered lane replaces that."""
    if policy.limits is not None and policy.limits.cost_arguments:
        with suppress(TypeError, ValueError):  # the run fails with that error
            costs = limit_costs(policy.limits, call.args, call.kwargs)
            call = replace(call, headers={**call.headers, LIMIT_COSTS_HEADER: costs})
    if policy.limits is not None and policy.limits.key_groups:
        with suppress(Exception):  # the worker then reads the arguments, or warns that it cannot
            keys = limit_keys(policy.limits, call.args, call.kwargs)
            digests = {label: key.digest for label, key in keys.items()}
            call = replace(call, headers={**call.headers, LIMIT_KEYS_HEADER: digests})
            return _in_lane(call, limit_lane(call.task, joint_digest(keys)))
    return call


def _in_lane(call: Call, lane: str) -> Call:
    ordered = lane.startswith(ORDER)
    headers = {**call.headers, LANE_HEADER: lane}
    priority = None if ordered else call.priority
    return replace(call, lane=lane, ordered=ordered, headers=headers, priority=priority)
