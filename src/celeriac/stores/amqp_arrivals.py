"""Pure functions that decide what to do with a newly received delivery.

Three cases need special handling: the message was already settled but the acknowledgement was lost with a connection;
it is not due yet; or a process may have died while holding it. A death shows in one of two ways. A message that was
relayed to a hold queue comes back with a marks that records whether it was running, which counts as a crash. Any
other message comes back `redelivered` with no record of whether it ran. Such a message is a *suspect*: it is *secured*
(copied to the hold queue, marked as running) before its task starts, so that another death is counted.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import Enum
from hashlib import sha256

from celeriac.model.history import CAUSES, Cause, after
from celeriac.wire.amqp_marks import DeliveryMarks

HOLD_PREFIX = "celeriac.hold."
FRONT_PREFIX = "celeriac.front."
_NAME_BYTES_MAX = 255
_OWNER_PATTERN = re.compile(re.escape(HOLD_PREFIX) + r"([0-9a-f]{12})\.")
"""Matches only hold queue names that contain a well-formed owner id."""
DELIVERY_COUNT_LIMIT = 8
"""The delivery count at which a message is republished, which resets the count. Quorum queues on newer servers drop a
message after 20 deliveries.
"""
EARLY_S = 1.0
"""The shortest delay that is left to the server, which counts whole seconds. Shorter ones wait in the process."""
_EARLY_AGAIN_S = 2.0
"""Replaces `EARLY_S` for a message that the server has already delayed, to allow for clock skew."""


class Disposition(Enum):
    """The action to take for a delivery."""

    DELIVER = 1
    """Hand it to the next `take`."""
    DROP = 2
    """Acknowledge it, because it was already settled."""
    KEEP = 3
    """Keep it in the process, because it is due very soon."""
    DELAY = 4
    """Republish it with its remaining delay and acknowledge the original."""
    SECURE = 5
    """Hand it out as a suspect, which must be secured before it runs."""
    ISOLATE = 6
    """Like `SECURE`, but one such delivery at a time, because it was running during a crash."""


def hold_queue_name(instance: str, queue: str) -> str:
    """Return the name of a node's hold queue for `queue`. `instance` must not contain a dot."""
    return _prefixed_name(f"{HOLD_PREFIX}{instance}.", queue)


def front_queue_name(queue: str) -> str:
    """Return the name of the queue that offers interrupted tasks to all nodes before they go to the end of `queue`."""
    return _prefixed_name(FRONT_PREFIX, queue)


def _prefixed_name(prefix: str, queue: str) -> str:
    name = prefix + queue
    return name if len(name.encode()) <= _NAME_BYTES_MAX else prefix + sha256(queue.encode()).hexdigest()


def hold_queue_owner(deaths: Sequence[tuple[str, str, int]]) -> str | None:
    """Return the owner of the hold queue that a message expired from, or None.

    Args:
        deaths: The message's ``x-death`` entries as (queue, reason, count).
    """
    for queue, _, _ in deaths:
        found = _OWNER_PATTERN.match(queue)
        if found is not None:
            return found[1]
    return None


def count_crashes(counted: int, was_running: bool, owner: str | None, instance: str) -> int:
    """Return how many runs of a message ended with the death of their process.

    A node that receives a message from its own hold queue only lost its connection, so that does not count.
    """
    return counted + (was_running and owner is not None and owner != instance)


def history_after(marks: DeliveryMarks, was_held: bool, returns: int) -> int:
    """Return the run history of a message that has just arrived.

    Args:
        marks: What its last copy recorded.
        was_held: It comes back from a hold queue, so its worker was lost.
        returns: How often the server has taken it back from others since that copy was made.
    """
    history = marks.history
    if was_held:
        history = after(history, Cause.WORKER_LOST if marks.running else Cause.REDELIVERED)
    elif returns:
        history = after(history + (returns - 1) * CAUSES, Cause.REDELIVERED)
    return history


def choose_disposition(
    *, is_done: bool, left_s: float, was_delayed: bool, crashes: int, is_suspect: bool
) -> Disposition:
    """The first that fits.

    Args:
        is_done: It was settled here before the connection was lost.
        left_s: Seconds until it is due.
        was_delayed: It came through a delay queue.
        crashes: Its crash count.
        is_suspect: It was delivered before and may have been running.
    """
    if is_done:
        return Disposition.DROP
    if left_s > 0:
        return Disposition.DELAY if left_s >= (_EARLY_AGAIN_S if was_delayed else EARLY_S) else Disposition.KEEP
    if crashes:
        return Disposition.ISOLATE
    return Disposition.SECURE if is_suspect else Disposition.DELIVER
