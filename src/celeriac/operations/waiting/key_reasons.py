"""Why the calls with one key wait, for an operator who has a customer's name and no task id.

The calls of a key wait in one or more lanes: that of `fair_by` or `ordered_by`, and those of the limits of each task. The
answer describes the next call of the longest ones, as `why` describes a call by its id. The calls that may wait by another
key are left to `mixed_lanes.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from celeriac._core.limits.definitions import joint_digest, limit_keys
from celeriac._core.limits.lanes import enclosing_limit, is_lane_of, lane_within, limit_lane
from celeriac._core.model.calls.policy import TaskPolicy, key_label
from celeriac._core.model.message import CountLimits, PeekedMessage
from celeriac._core.model.ports import Lanes
from celeriac._core.model.ports.lanes import Lane
from celeriac.operations.connections import Connections
from celeriac.operations.waiting.mixed_lanes import explain_mixed_lanes, tasks_by_other_keys
from celeriac.operations.waiting.selection import LaneSelection, check_key_names, key_names, select_lanes
from celeriac.result.diagnosis import Explainer, Reason
from celeriac.result.places import CLAIMED_MAX

_EXPLAINED_MAX = 3
_SEARCHED_MAX = 1000
"""Among how many of a queue's longest lanes those are looked for whose names do not follow from the key."""


def explain_key(connections: Connections, lanes: Lanes, key: str) -> Sequence[Reason]:
    """Describe the longest lanes of a key in all queues, the longest first. Raises as `QueueOperations.why` does."""
    check_key_names(connections, key)
    selection = select_lanes(connections, key)

    depths = connections.admin().depth_up_to((), CountLimits(claimed=1))
    found = [(depth.queue, lane) for depth in depths for lane in _lanes_of(connections, lanes, depth.queue, selection)]
    found.sort(key=lambda each: -each[1].waiting)

    may_be_mixed = bool(tasks_by_other_keys(connections, selection.key))
    queues = [depth.queue for depth in depths if depth.claimed] if may_be_mixed or not found else []
    claimed = [view for queue in queues for view in connections.admin().peek(queue, CLAIMED_MAX, "claimed")]

    explainer = Explainer(connections.app, connections.broker(), ids=(), before=(), is_thorough=True)
    reasons = [explainer.describe_lane(queue, lane) for queue, lane in found[:_EXPLAINED_MAX]]
    reasons = reasons or _explain_claimed(explainer, claimed, selection)

    if may_be_mixed:
        counts = [lanes.count_lanes(depth.queue, _SEARCHED_MAX) for depth in depths]
        reasons += explain_mixed_lanes(connections, selection.key, counts, [view.message for view in claimed])
    return reasons


def _explain_claimed(explainer: Explainer, claimed: Sequence[PeekedMessage], selection: LaneSelection) -> list[Reason]:
    """Describe a call that a worker holds for a limit. A key with few calls may have no other, and so no lane."""
    for view in (view for view in claimed if _is_selected(view.message.lane, selection)):
        reason = explainer.describe_lane(view.message.queue, Lane(view.message.lane, waiting=1, first=view))
        if reason.kind != "running":
            return [reason]
    return []


def _is_selected(lane: str, selection: LaneSelection) -> bool:
    # The lane of a limit's key is divided among the fair lanes that its calls come from.
    return selection.has(lane) or selection.has(enclosing_limit(lane))


def _lanes_of(connections: Connections, lanes: Lanes, queue: str, selection: LaneSelection) -> Iterator[Lane]:
    """Yield the lanes of a queue in which calls with the selected key wait, or at least the longest of them."""
    policies = list(connections.policies())
    names = selection.known_names | {name for policy in policies for name in _lanes_of_shared_keys(policy, selection)}

    if any(_has_further_keys(policy, selection) for policy in policies):
        longest = [lane.name for lane in lanes.count_lanes(queue, _SEARCHED_MAX).lanes]
        selected = [name for name in longest if _is_selected(name, selection)]
        names.update(selected[:_EXPLAINED_MAX])

    described = (lanes.lane(queue, name) for name in sorted(names))
    return (lane for lane in described if lane is not None and lane.first is not None and lane.waiting)


def _has_further_keys(policy: TaskPolicy, selection: LaneSelection) -> bool:
    """Return whether a task divides the calls with the selected key among lanes, by other parameters."""
    names = set(key_names(policy))
    return bool(names & selection.key.keys()) and not names <= selection.key.keys()


def _lanes_of_shared_keys(policy: TaskPolicy, selection: LaneSelection) -> list[str]:
    """Return the lanes in which a task's calls from the selected fair lanes wait for the limits that they all share."""
    if policy.limits is None or policy.lane is None:
        return []

    known = {**dict.fromkeys(key_names(policy), ""), **selection.key}
    keys = limit_keys(policy.limits, (), known)
    groups = [group for group in policy.limits.key_groups if all(one.name in selection.key for one in group)]
    shared = limit_lane(policy.name, joint_digest({key_label(group): keys[key_label(group)] for group in groups}))
    return [lane_within(shared, fair) for fair in selection.fair_lanes if is_lane_of(policy.lane, fair)]
