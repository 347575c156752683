"""The waiting calls of each key, for the list of a queue's keys.

The calls with one value of `fair_by` may wait in many lanes, such as one for each task with limits, or for each domain
that a tenant writes to. An operator wants one row with their sum.
"""

from __future__ import annotations

from collections import defaultdict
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

    If no lane of a key shows it, its lanes stay apart under their names, because only those names can pause them.
    """
    parts: defaultdict[str, list[Lane]] = defaultdict(list)
    for lane in sorted(lanes, key=lambda each: -each.waiting):
        parts[fair_ending(lane.name) or lane.name].append(lane)

    totals = [total for same_key in parts.values() for total in _sum_parts(connections, same_key)]
    return sorted(totals, key=lambda each: -each[1].waiting)


def _sum_parts(connections: Connections, parts: Sequence[Lane]) -> list[tuple[str, Lane]]:
    # The longest lane may lack a first message, if a worker has claimed that while the lane was read.
    for lane in parts:
        key = lane.name if lane.first is None else key_of_lane(connections, lane.name, lane.first.message)
        if key != lane.name:
            waiting = sum(part.waiting for part in parts)
            is_estimate = any(part.is_estimate for part in parts)
            return [(key, parts[0]._replace(waiting=waiting, first=lane.first, is_estimate=is_estimate))]
    return [(lane.name, lane) for lane in parts]
