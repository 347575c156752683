"""Since when the calls of a queue have waited, by their own account and by what earlier looks have shown.

A worker that sets a call aside for a limit stores a new message in another lane, with a new time of storing. The wait of
the call goes on. A retry, a snooze and the wake of a durable task also store a new message with the same id, but begin a
new wait. `_RunMarks` tell the two apart.

Only a process that has seen the call before the move can know its age. The time in its id is no substitute, because a
call that was transferred from another broker, or whose id was made long before it, looks the same after a move.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from celeriac._core.limits.kept_permits import stamp_of
from celeriac._core.model.errors import DecodeError
from celeriac._core.model.marks.cancel_scope import CancelScope, scope_of
from celeriac._core.model.marks.snoozes import snoozes_of
from celeriac._core.model.message import Message
from celeriac._core.monitoring.queue_age import is_resumed
from celeriac._core.monitoring.worker_registry import LOST_S
from celeriac._core.wire.headers import parse_header_timestamp

_STORING_S = 1.0
"""How long after its ETA a retry without a delay may be stored, and so become due."""


class CallSighting(NamedTuple):
    """A call that was waiting at the POSIX time `seen_at`."""

    message: Message
    seen_at: float
    due_at: float | None
    """Since when it has waited by its own account, or None if that is not known."""
    history: int
    was_delivered: bool
    is_with_worker: bool = False


class WaitStart(NamedTuple):
    """The POSIX time at which a wait began, and the lanes from which the call has been moved since then."""

    at: float
    earlier_lanes: frozenset[str] = frozenset()


class _RunMarks(NamedTuple):
    """What a move between lanes keeps, and what each message that follows a run changes."""

    retries: int
    replacements: int
    snoozes: int
    wake_stamp: str
    eta_at: float | None
    """The ETA in the headers. A move clears only `Message.eta_at`."""

    @property
    def is_first_run(self) -> bool:
        return not (self.retries or self.replacements or self.snoozes or self.wake_stamp)


class _SeenMessage(NamedTuple):
    """What is remembered about one message of a call."""

    start: WaitStart
    looked_at: float
    lane: str
    scope: CancelScope
    """It has the time of a call whose sender has chosen the id, and so tells it from an earlier one with that id."""
    marks: _RunMarks | None
    """None if they are not known. A worker's record lacks them."""


class _MessageKey(NamedTuple):
    history: int
    due_at: float | None


class WaitStarts:
    """The calls that recent looks at one queue have seen. Not thread-safe."""

    def __init__(self) -> None:
        self._seen: dict[str, dict[_MessageKey, _SeenMessage]] = {}
        """The messages of each task id."""
        self._complete_at = 0.0
        """The POSIX time of the previous look if that has read the whole queue, and otherwise 0."""

    def start_of(self, sighting: CallSighting, now: float, find_claimed: Callable[[str], Message | None]) -> WaitStart:
        """Return when the wait of a call began, and remember it.

        `find_claimed` reads a claimed message by its id. It is called only if a worker holds a call that has changed lanes.
        """
        message = sighting.message
        key = _MessageKey(sighting.history, sighting.due_at)
        messages = self._seen.setdefault(message.id, {})
        known = messages.get(key)
        start = WaitStart(self._first_estimate(sighting)) if known is None else known.start

        # A higher history shows a run that was interrupted in between.
        scope = scope_of(message)
        in_other_lanes = {
            other_key: other
            for other_key, other in messages.items()
            if other.lane != message.lane and other.scope == scope and other_key.history >= key.history
        }

        marks = None if known is None else known.marks
        if not sighting.is_with_worker:
            marks = _marks_of(message)
        elif marks is None and in_other_lanes:
            # A worker's record is some seconds old, so the claimed message may be a later one.
            claimed = find_claimed(message.id)
            marks = _marks_of(claimed) if claimed is not None and claimed.lane == message.lane else None

        # Of several messages, only the one that has waited for the shortest time can have been moved last.
        if marks is not None and in_other_lanes:
            other_key, other = max(in_other_lanes.items(), key=lambda item: item[1].start.at)
            if other.start.at < start.at and _awaits_same_run(marks, other.marks, other_key.due_at):
                start = WaitStart(other.start.at, other.start.earlier_lanes | {other.lane})

        messages[key] = _SeenMessage(start, now, message.lane, scope, marks)
        return start

    def _first_estimate(self, sighting: CallSighting) -> float:
        if sighting.due_at is None:
            return sighting.seen_at

        # The due time is by the sender's clock, which may be wrong. But a new message has arrived between the previous
        # look and this one. One that was delivered before may have been with a worker during that look.
        earliest_at = 0.0 if sighting.was_delivered else self._complete_at
        return min(max(sighting.due_at, earliest_at), sighting.seen_at)

    def end_look(self, now: float, *, is_complete: bool) -> None:
        """Forget the calls that are gone. One that a worker has just claimed takes a while to appear in its record."""
        self._complete_at = now if is_complete else 0.0
        self._seen = {
            task_id: recent
            for task_id, messages in self._seen.items()
            if (recent := {key: seen for key, seen in messages.items() if seen.looked_at > now - LOST_S})
        }


def _awaits_same_run(marks: _RunMarks, earlier: _RunMarks | None, earlier_due_at: float | None) -> bool:
    """Return whether it is certain that a call has not run since an earlier message of it was seen."""
    if earlier is not None:
        return marks == earlier
    if marks.is_first_run:
        return True

    # The earlier message was this retry if it became due at this ETA. A later retry would have a later one.
    if marks.eta_at is None or earlier_due_at is None:
        return False
    return 0 <= earlier_due_at - marks.eta_at <= _STORING_S


def _marks_of(message: Message) -> _RunMarks | None:
    try:
        headers = msgspec.json.decode(message.headers, type=dict[str, Any])
        eta_at = parse_header_timestamp(headers.get("eta"), "eta")
    except (msgspec.MsgspecError, DecodeError, UnicodeDecodeError, RecursionError):  # a node reports a malformed one
        return None
    if "task" not in headers:  # protocol 1 counts retries in its body
        return None

    return _RunMarks(
        retries=headers.get("retries") or 0,
        replacements=headers.get("replaced_task_nesting") or 0,
        snoozes=snoozes_of(message),
        wake_stamp=stamp_of(message) if is_resumed(message) else "",
        eta_at=eta_at,
    )
