"""What becomes of a delivery that has just come: decided here, in plain values.

Three things can be wrong with one: it may be a message whose acknowledgement was lost with a connection; it may not be due;
and somebody may have died with it. The last is told in two ways. A message that its node had relayed to a hold queue comes
back from there, and its marks tell whether it was running: that is a crash. Any other comes back `redelivered`, and
nothing tells whether it ran: that makes a suspect, whose count is secured before its body begins.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import Enum
from hashlib import sha256

from celeriac.model.history import CAUSES, Cause, after
from celeriac.wire.amqp_marks import Marks

HOLD_PREFIX = "celeriac.hold."
FRONT_PREFIX = "celeriac.front."
_NAME_BYTES_MAX = 255
_HOLDER = re.compile(re.escape(HOLD_PREFIX) + r"([0-9a-f]{12})\.")
"""What others write there is not taken for a holder's name."""
WORN = 8
"""A quorum queue counts how often a message came back, and newer servers drop it at 20: one that came back so often is
copied, which begins anew."""
EARLY_S = 1.0
"""Delays are kept in the server by whole seconds; what is left of one waits here."""
_EARLY_AGAIN_S = 2.0
"""What the server has delayed already may be early by more, if its clock or ours is; not for a second or two."""


class Fate(Enum):
    """What to do with a delivery."""

    GIVE = 1
    """To whoever takes."""
    DROP = 2
    """It is done already: acknowledge it."""
    KEEP = 3
    """It is due in a moment: it waits here."""
    DELAY = 4
    """It is not due for long: publish it with its delay, and acknowledge it."""
    SECURE = 5
    """A suspect: it is given, and runs when its count is safe."""
    ALONE = 6
    """Somebody has died of it, or beside it: as `SECURE`, and one of these at a time."""


def hold_name(instance: str, queue: str) -> str:
    """The hold queue of a node for what it has from `queue`. `instance` has no dot."""
    return _named(f"{HOLD_PREFIX}{instance}.", queue)


def front_name(queue: str) -> str:
    """Where what was interrupted is offered to all nodes before it goes to the end of `queue`."""
    return _named(FRONT_PREFIX, queue)


def _named(prefix: str, queue: str) -> str:
    name = prefix + queue
    return name if len(name.encode()) <= _NAME_BYTES_MAX else prefix + sha256(queue.encode()).hexdigest()


def holder_of(deaths: Sequence[tuple[str, str, int]]) -> str | None:
    """Whose hold queue this came back from, by its deaths (queue, reason, count); None if from none."""
    for queue, _, _ in deaths:
        found = _HOLDER.match(queue)
        if found is not None:
            return found[1]
    return None


def crashes_of(counted: int, was_running: bool, holder: str | None, instance: str) -> int:
    """How many runs ended with the death of their process.

    Who finds in its queue what it held itself has lost a connection, and not its life.
    """
    return counted + (was_running and holder is not None and holder != instance)


def history_after(marks: Marks, was_held: bool, returns: int) -> int:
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


def fate_of(*, is_done: bool, left_s: float, was_delayed: bool, crashes: int, is_suspect: bool) -> Fate:
    """The first that fits.

    :param is_done: it was settled here, and the connection then was lost
    :param left_s: until it is due
    :param was_delayed: it comes from a queue of delays
    :param is_suspect: it was delivered before, and nothing shows that it only waited
    """
    if is_done:
        return Fate.DROP
    if left_s > 0:
        return Fate.DELAY if left_s >= (_EARLY_AGAIN_S if was_delayed else EARLY_S) else Fate.KEEP
    if crashes:
        return Fate.ALONE
    return Fate.SECURE if is_suspect else Fate.GIVE
