"""The choice of the due times to send, including those that were missed. All times are POSIX seconds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

Missed = Literal["once", "skip", "all"]
"""What to do with the runs that were due while nothing could be sent: send the latest, none, or all of them."""

TICKS_MAX = 100
"""The most runs of one entry that are sent at a time, so that a long backlog does not delay other entries."""

NextAfter = Callable[[float], "float | None"]
"""Returns an entry's first due time that is later than the given time, or None if there is none."""


class TickPlan(NamedTuple):
    """The due times to send now."""

    due: list[float]
    cursor: float
    """The latest due time that is dealt with once `due` is sent."""
    dropped: bool
    """Whether the policy leaves out at least one missed run."""


def plan_ticks(
    next_after: NextAfter, cursor: float, now: float, missed_until: float, missed: Missed, deadline_s: float | None
) -> TickPlan:
    """Return the runs of one entry that are due.

    Args:
        next_after: The entry's schedule.
        cursor: The time up to which all runs are dealt with.
        now: The current time.
        missed_until: Runs that were due until then are missed. Later ones are always sent, even if they are late.
        missed: The policy for missed runs.
        deadline_s: Missed runs that are overdue by more than this are not sent.
    """
    due: list[float] = []
    first = at = next_after(cursor)
    if at is not None and at <= missed_until:
        oldest = cursor if deadline_s is None else max(cursor, now - deadline_s)
        latest = _latest(next_after, at, missed_until)
        if missed == "skip" or latest <= oldest:
            cursor = latest
            at = next_after(latest)
        else:
            at = latest if missed == "once" else next_after(oldest)
    dropped = at != first

    while at is not None and at <= now and len(due) < TICKS_MAX:
        due.append(at)
        cursor = at
        at = next_after(cursor)
    return TickPlan(due, cursor, dropped)


def _latest(next_after: NextAfter, first: float, until: float) -> float:
    """Return the last due time from `first` to `until`. It searches backwards, because there may be millions."""
    latest = first
    window_s = 1.0
    while until - window_s > first:
        at = next_after(until - window_s)
        if at is not None and at <= until:
            latest = at
            break
        window_s *= 8
    while (at := next_after(latest)) is not None and at <= until:
        latest = at
    return latest
