"""The run history of a message: how often its task was started without a final outcome, and why.

Brokers store the history as one integer, ``starts * CAUSES + cause``, so that SQL and Lua can update it.
0 means that the task was never started.
"""

from __future__ import annotations

from enum import IntEnum

CAUSES = 16
"""The number of cause codes that the encoding has room for."""


class Cause(IntEnum):
    """Why the last start of a task did not settle its message. The values are stored: never reuse one."""

    NONE = 0
    """The task was not started."""
    WORKER_LOST = 1
    """The task was running in a worker that died, or lost its lease or its connection."""
    HELD_BY_LOST_WORKER = 2
    """The message was held by such a worker, and the broker does not know whether the task was started."""
    REDELIVERED = 3
    """The broker only knows that the message was delivered before."""
    PROCESS_DIED = 4
    SHUTDOWN = 5
    NEIGHBOUR = 6
    """Its process was killed to stop another task."""
    TIME_LIMIT = 7
    REQUEUED = 8
    NOT_STORED = 9
    """The task ended, but its outcome could not be stored."""
    UNREADABLE = 10
    """The output of its process was corrupt, so an outcome may have been lost."""
    SENT_TWICE = 11
    """The message follows from a task that may have published it twice."""


def after(history: int, cause: Cause) -> int:
    """Return the history with one more start that ended by `cause`; unchanged for `Cause.NONE`."""
    return (history // CAUSES + 1) * CAUSES + cause if cause else history


def attempt_of(history: int) -> int:
    """Return the number of the next start: 1 for a first run."""
    return history // CAUSES + 1


def cause_of(history: int) -> Cause:
    """Return the cause of the last start; `Cause.REDELIVERED` for a code that this release does not know."""
    code = history % CAUSES
    if history < CAUSES:
        return Cause.NONE
    return Cause(code) if 0 < code <= max(Cause) else Cause.REDELIVERED


def is_from_lost_worker(history: int) -> bool:
    """Return whether the last start may have ended with the loss of its whole worker."""
    return cause_of(history) in (Cause.WORKER_LOST, Cause.HELD_BY_LOST_WORKER, Cause.REDELIVERED)


def has_ended_with_worker(history: int) -> bool:
    """Return whether the last start is known to have ended because its whole worker was lost or has stopped."""
    return cause_of(history) in (Cause.WORKER_LOST, Cause.HELD_BY_LOST_WORKER, Cause.SHUTDOWN)
