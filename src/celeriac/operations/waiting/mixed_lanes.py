"""The answer for a key whose calls may wait in lanes by another key.

With ``fair_by="tenant"`` and a limit by host, the calls of a host wait in the lanes of their tenants until that limit
refuses one. Such a *mixed lane* may have calls with any host, and reading them all would take too long.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from math import ceil

from celeriac._core.limits.lanes import is_lane_of
from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Message
from celeriac._core.model.ports.lanes import LaneCounts
from celeriac._core.rules.durations import duration_in_words
from celeriac._core.rules.wording import listed
from celeriac.operations.connections import Connections
from celeriac.operations.waiting.limits import LimitOperations, LimitUse
from celeriac.operations.waiting.selection import key_names, lane_key_names
from celeriac.result.diagnosis import Reason, data_formats
from celeriac.result.line_keys import fair_key_text, is_in_lane_of_keys

_EXAMPLES_MAX = 3


def tasks_by_other_keys(connections: Connections, key: Mapping[str, str]) -> list[TaskPolicy]:
    """Return the tasks whose calls can have a key, but are sent to lanes by other parameters."""

    def has_key(policy: TaskPolicy) -> bool:
        nested = () if policy.lane is None else [argument.name for argument in policy.lane.then_by]
        return bool(key) and key.keys() <= {*key_names(policy), *nested}

    return [policy for policy in connections.policies() if has_key(policy) and key.keys() != {*lane_key_names(policy)}]


def explain_mixed_lanes(
    connections: Connections, key: Mapping[str, str], counts: Sequence[LaneCounts], claimed: Sequence[Message]
) -> Iterator[Reason]:
    """Yield a reason for each task that may have calls with a key in mixed lanes, or claimed from them."""
    lanes = [lane for count in counts for lane in count.lanes]
    has_unread = any(count.total > sum(lane.due for lane in count.lanes) for count in counts)
    messages = [*(lane.first.message for lane in lanes if lane.first is not None), *claimed]

    for policy in tasks_by_other_keys(connections, key):
        mixed = [message for message in messages if _is_from_mixed_lane(connections, policy, key, message)]
        # Several tasks share a fair lane, so its first call may be of another.
        has_own_lane = policy.lane is not None and any(is_lane_of(policy.lane, lane.name) for lane in lanes)
        if mixed or has_own_lane or has_unread:
            sentences = [_describe_task(connections, policy, mixed), *_describe_limits(connections, policy, key)]
            yield Reason("by_other_key", ". ".join(sentences))


def _is_from_mixed_lane(connections: Connections, policy: TaskPolicy, key: Mapping[str, str], message: Message) -> bool:
    if message.task != policy.name:
        return False
    if policy.limits is None:
        return True

    parameters = {argument.name for group in policy.limits.key_groups for argument in group}
    return parameters != key.keys() or not is_in_lane_of_keys(message, policy.limits, data_formats(connections.app))


def _describe_task(connections: Connections, policy: TaskPolicy, mixed: Iterable[Message]) -> str:
    names = " and ".join(lane_key_names(policy))
    examples: dict[str, None] = {}
    for message in mixed:
        if text := fair_key_text(connections.app, message, data_formats(connections.app)):
            examples[text] = None
        if len(examples) == _EXAMPLES_MAX:
            break

    such_as = f", such as {listed(examples)}" if examples else ""
    return (
        f"the calls of {policy.name} wait by {names}, and any number of them may have this key. "
        f"Ask by {names} instead{such_as}"
    )


def _describe_limits(connections: Connections, policy: TaskPolicy, key: Mapping[str, str]) -> Iterator[str]:
    """Yield a sentence without its period for each limit of a task that applies by this key."""
    now = connections.app._celeriac.times.wall()
    for limit in () if policy.limits is None else policy.limits.shared:
        if {argument.name for argument in limit.by} == key.keys():
            with suppress(CeleriacError):  # the rest is still worth saying
                use = LimitOperations(connections).use(limit.name, dict(key))
                yield f"For this key, the limit {limit.name!r} {_describe_use(use, now)}"


def _describe_use(use: LimitUse, now: float) -> str:
    if use.cooldown_until is not None:
        return f"is in a cooldown that ends in {duration_in_words(max(1, ceil(use.cooldown_until - now)))}"
    return "is used up" if use.is_used_up else "is not used up"
