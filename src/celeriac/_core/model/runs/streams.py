"""The output of a running task: the events of its stream, and what the engine sees of its writers."""

from __future__ import annotations

from typing import Any, Literal, Protocol

from msgspec import Struct

STREAMS_PROPERTY = "celeriac_streams"
"""The property of a retry that lists the ids of the tasks to whose streams the attempt before it has written."""
STREAMS_MAX = 32
"""How many streams a retry or a journal remembers. In any further one, only a new value replaces an earlier attempt."""


class StreamEvent(Struct, frozen=True):
    """One event of a task's output stream. See `AsyncResult.stream`."""

    offset: int
    """Its number in the stream, from 1. The gap ``unfinished`` repeats the number of the event before it."""
    kind: Literal["value", "discard", "gap"]
    """An emitted value, the withdrawal of work that is repeated or dropped, or a gap where values may be missing."""
    value: Any = None
    """The value or, for a gap, its reason: ``expired``, ``limit``, ``outage``, ``refused``, ``unfinished`` or ``unreadable``."""
    source: str = ""
    """What tells concurrent writers apart: the name of a step, or a label of another task. Empty for the body."""
    discarded: tuple[int, ...] = ()
    """The offsets of the values that a ``discard`` withdraws."""


class OutputControl(Protocol):
    """The custom states and stream values of one run that may not be stored yet."""

    def flush(self) -> None:
        """Store them. Raises BackendUnavailable if values of a stream remain."""
        ...

    def restore_states(self) -> None:
        """Store the latest state that a replay has skipped, if the start of the run has overwritten it."""
        ...

    def finish(self, state: str) -> None:
        """Store them, or log their loss, because the body has ended in this state."""
        ...

    async def afinish(self, state: str) -> None:
        """Like `finish`, without blocking the event loop."""
        ...
