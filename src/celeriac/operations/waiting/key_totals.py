"""The waiting calls of each key, for the list of a queue's keys.

The calls with one value of `fair_by` may wait in many lanes, such as one for each task with limits, or for each domain
that a tenant writes to. An operator wants one row with their sum.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from celeriac._core.limits.lanes import enclosing_limit, fair_ending
from celeriac._core.model.ports import Lanes
from celeriac._core.model.ports.lanes import Lane
from celeriac.operations.connections import Connections
from celeriac.operations.waiting.selection import key_of_lane

_SUMMED_MAX = 500


def largest_and_their_parts(lanes: Lanes, queue: str, limit: int) -> Sequence[Lane]:
    """Return the longest lanes of a queue. If limits divide its fair lanes, add the shorter parts of those."""
    largest = lanes.largest_lanes(queue, limit)
    if len(largest) < limit or not any(enclosing_limit(lane.name) for lane in largest):
        return largest

    total, counted = lanes.count_lanes(queue, _SUMMED_MAX)
    is_estimate = total > sum(lane.due for lane in counted)
    parts = {
        lane.name: Lane(lane.name, lane.due, lane.first, is_estimate) for lane in counted if fair_ending(lane.name)
    }
    return [*parts.values(), *(lane for lane in largest if lane.name not in parts)]


def sum_by_key(connections: Connections, lanes: Iterable[Lane]) -> list[tuple[str, Lane]]:
    """Return each key with its longest lane, whose `waiting` is that of all its lanes. The largest key comes first.

    A lane whose messages do not show their key stays apart under its name, because only that name can pause it.
    """
    totals: dict[str, tuple[str, Lane]] = {}
    for lane in sorted(lanes, key=lambda each: -each.waiting):
        ending = fair_ending(lane.name)
        if ending in totals:
            key, longest = totals[ending]
            is_estimate = longest.is_estimate or lane.is_estimate
            totals[ending] = key, longest._replace(waiting=longest.waiting + lane.waiting, is_estimate=is_estimate)
            continue

        key = lane.name if lane.first is None else key_of_lane(connections, lane.name, lane.first.message)
        totals[ending if ending and key != lane.name else lane.name] = key, lane
    return sorted(totals.values(), key=lambda each: -each[1].waiting)
