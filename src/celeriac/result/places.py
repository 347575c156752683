"""How many calls are ahead of a ready call in its lane."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from celeriac._core.limits.lanes import LIMIT, fair_ending, sublane_of
from celeriac._core.model.message import Message, PeekedMessage
from celeriac._core.model.ports import Broker, Lanes
from celeriac._core.model.ports.backlog import ScannedMessage
from celeriac._core.model.ports.lanes import Lane
from celeriac._core.monitoring.counts import LANES_MAX

CLAIMED_MAX = 2000
"""How many claimed messages of a queue are read."""
_FRONT_MAX = 5000
"""How many ready messages are read for a call whose place the broker cannot count. `why` reads as many to find it."""


class Place(NamedTuple):
    """The least and the most calls that start before one call of their lane."""

    least: int
    most: int
    has_urgent: bool
    """Whether some of them have a higher priority than the call."""


def exact_lane(lanes: Lanes, queue: str, lane: Lane) -> Lane:
    """Return a lane with its real length, if `Lane.waiting` is an estimate and the lane can be counted."""
    if lane.is_estimate:
        for counted in lanes.count_lanes(queue, LANES_MAX).lanes:
            if counted.name == lane.name:
                return lane._replace(waiting=counted.due, is_estimate=False)
    return lane


def place_in_lane(broker: Broker, view: PeekedMessage, lane: Lane) -> Place:
    """Return the place of a ready message in a lane that is not ordered, and whose length is exact."""
    assert broker.lanes is not None
    message = view.message
    ahead = broker.lanes.count_ahead(message.queue, view) if isinstance(view, ScannedMessage) else None
    if ahead is None:
        ahead = _count_in_front(broker, message)

    others = max(0, lane.waiting - 1)
    has_urgent = _has_urgent(broker.lanes, message, lane)
    if ahead is None:
        return Place(0, others, has_urgent)
    # A claim may take any number of calls from the sublane whose turn it is, so those of all others may be ahead.
    return Place(ahead, max(ahead, others) if sublane_of(message) else ahead, has_urgent)


def count_in_limit_lanes(lanes: Lanes, message: Message) -> tuple[int, bool]:
    """Count the calls with a message's task and fair key in other lanes of limits. Also return whether all were seen."""
    total, counted = lanes.count_lanes(message.queue, LANES_MAX)
    ending = fair_ending(message.lane)
    others = [lane for lane in counted if lane.name.startswith(LIMIT) and lane.name != message.lane]
    same_key = [lane for lane in others if fair_ending(lane.name) == ending]

    count = sum(lane.due for lane in same_key if lane.first is not None and lane.first.message.task == message.task)
    return count, total == sum(lane.due for lane in counted)


def last_in_lane(lanes: Lanes, first: Message, lane: Lane) -> tuple[Message, Place]:
    """Return a message that stands for the last call of a lane, and its place. It may lack the first one's priority."""
    is_urgent = lanes.urgency_of(first.priority) > lanes.urgency_of(None)
    last = replace(first, priority=None) if is_urgent else first
    others = max(0, lane.waiting - 1)
    return last, Place(others, others, has_urgent=is_urgent)


def _has_urgent(lanes: Lanes, message: Message, lane: Lane) -> bool:
    first = message if lane.first is None else lane.first.message
    return lanes.urgency_of(first.priority) > lanes.urgency_of(message.priority)


def _count_in_front(broker: Broker, message: Message) -> int | None:
    """Like `Lanes.count_ahead`, for a message at the front of its queue. Return None if it is not there."""
    assert broker.lanes is not None
    assert broker.admin is not None
    front = (view.message for view in broker.admin.peek(message.queue, _FRONT_MAX, "ready"))
    line = [each for each in front if each.lane == message.lane]
    ids = [each.id for each in line]
    if message.id not in ids:
        return None

    urgency_of = broker.lanes.urgency_of
    urgency = urgency_of(message.priority)
    urgent_count = sum(urgency_of(each.priority) > urgency for each in line)
    earlier = (each for each in line[: ids.index(message.id)] if urgency_of(each.priority) == urgency)
    return urgent_count + sum(sublane_of(each) == sublane_of(message) for each in earlier)
