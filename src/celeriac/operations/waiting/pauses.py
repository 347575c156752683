"""Which waiting messages need no worker, because their task or their bundle is paused."""

from __future__ import annotations

from collections.abc import Container

from celeriac._core.model.marks.bundles import BUNDLE_LANE, paused_lane_of
from celeriac._core.model.message import PeekedMessage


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
