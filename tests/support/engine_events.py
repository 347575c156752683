"""The engine's events in the form in which a node passes them, and the time of its next tick."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from celeriac._core.engine.events import Event, JobFinished, JobsSucceeded, Now
from celeriac._core.engine.state import EngineState
from celeriac._core.model.message import Ack
from celeriac._core.model.states import SUCCESS


def wake_at(state: EngineState, now: Now) -> float | None:
    """Return the monotonic time at which a node passes the next `Tick`, or None if no timer is pending."""
    return None if state.wake_at is None else max(state.wake_at, now.monotonic)


def in_batches(events: Sequence[Event]) -> list[Event]:
    """Join the consecutive successes of each child."""
    joined: list[Event] = []
    for child, group in groupby(events, _child_if_success):
        if child is None:
            joined += group
        else:
            joined.append(JobsSucceeded(child, [event for event in group if isinstance(event, JobFinished)]))
    return joined


def _child_if_success(event: Event) -> int | None:
    if not isinstance(event, JobFinished) or event.follow_ups or event.retiring:
        return None
    return event.child if event.state == SUCCESS and event.verdict == Ack() else None
