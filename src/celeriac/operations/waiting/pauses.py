"""What the lanes and messages of a queue show of bundles, and of the pauses of bundles and tasks."""

from __future__ import annotations

from collections.abc import Container

from celeriac._core.model.marks.bundles import BUNDLE_LANE, paused_lane_of
from celeriac._core.model.message import PeekedMessage
from celeriac._core.model.ports.lanes import Lane
from celeriac._features.bundles.members import slot_of


def bundle_of_lane(lane: Lane) -> str | None:
    """Return the name of the bundle whose lane this is. None if it is another lane, or its first message does not say."""
    slot = None if lane.first is None else slot_of(lane.first.message)
    return slot[2] if slot is not None and lane.name == BUNDLE_LANE + slot[0] else None


def is_held_by_bundle(lane: Lane, paused: Container[str]) -> bool:
    """Return whether a lane is that of a paused bundle, or an ordered one that a call of such a bundle holds up."""
    if lane.first is not None and lane.first.message.ordered:
        return bool(paused_lane_of(lane.first.message, paused))
    return lane.name in paused


def waits_for_resume(view: PeekedMessage, paused: Container[str]) -> bool:
    """Return whether a message needs no worker while these tasks and bundles are `paused`.

    A ready message may be the only one of its lane that was read, so the answer also has to hold for those behind it.
    """
    message = view.message
    if view.state != "ready" or message.ordered:
        return message.task in paused or bool(paused_lane_of(message, paused))
    if message.lane.startswith(BUNDLE_LANE):  # it may have calls of other tasks
        return message.lane in paused
    # Any other lane may have calls from outside the bundle, which a worker reaches by moving this one away.
    return message.task in paused
