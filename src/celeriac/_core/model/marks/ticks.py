"""The header with which a scheduler or the gateway marks a task that it might send twice, so that workers run it once.

A tick, such as one run of an entry, can be sent twice, as when a scheduler has crashed before it could record the first
sending. Workers note in the state store which copy they have started, and drop the others.

The header can also keep the runs of an entry from overlapping. A run then holds the entry's *overlap key* in the state
store while it is running. The keys from `waiting_key` and `continued_key` cover the times at which it is unfinished but
not running. `celeriac.worker.child.ticks` makes these checks.
"""

from __future__ import annotations

from datetime import datetime

import msgspec
from msgspec import Struct, field

from celeriac._core.model.calls.call import RequestFields
from celeriac._core.model.marks.retry_rounds import ROUND_HEADER

TICK_HEADER = "celeriac_tick"


class TickMark(Struct, frozen=True):
    """The value of `TICK_HEADER`."""

    id: str
    """The id of the run, which is also its task id unless there is a `task_id`."""
    copy: str
    """A random value that differs between two sends of the same run."""
    keep_s: int
    """Seconds for which workers remember which copy they have started."""
    overlap_key: str = ""
    """The key in the state store that the run holds while it is running, or "" if runs may overlap."""
    task_id: str = ""
    """The task id that an entry gives to all its runs, or ""."""
    due_at: str = ""
    """When the run was due, in ISO 8601 with the offset of the entry's time zone. The gateway's tasks have none."""
    must_run: bool = False
    """Whether the entry has ``missed="all"``. A worker then lets the run wait for an unfinished one, and never drops it."""

    def belongs_to(self, task_id: str) -> bool:
        """Return whether this marks a task. A task that passes its headers on to other tasks does not mark those."""
        return task_id == (self.task_id or self.id)

    @property
    def started_key(self) -> str:
        """The key in the state store that holds the `copy` that was started."""
        return f"beat-started:{self.id}"


def waiting_key(overlap_key: str) -> str:
    """Return the key that has the id of a run while that waits for its retry or, if it is durable, is suspended."""
    return f"{overlap_key}:waiting"


def continued_key(overlap_key: str) -> str:
    """Return the key that has the `ContinuedRun` of an entry."""
    return f"{overlap_key}:continued"


class ContinuedRun(Struct, frozen=True):
    """A run that has left its work to a retry or a replacement.

    The stored value may outlast that work. The next run of the entry therefore has to look up whether it has ended.
    """

    id: str
    replaced_id: str = ""
    """Its task id if it has replaced itself, or "" if it retries."""

    def encode(self) -> bytes:
        """Return the stored form: ``b"<id> <replaced id>"``, which ends with the space if the run retries."""
        return f"{self.id} {self.replaced_id}".encode()

    @classmethod
    def decode(cls, data: bytes) -> ContinuedRun:
        """Read the stored form."""
        run_id, _, replaced_id = data.decode(errors="replace").partition(" ")
        return cls(run_id, replaced_id)


def mark_of(fields: RequestFields) -> TickMark | None:
    """Return the mark of a call, if it has a valid one of its own.

    It reads the decoded message, because only there have the headers been checked against the signature.
    """
    if TICK_HEADER not in fields.headers:
        return None
    try:
        mark = msgspec.convert(fields.headers[TICK_HEADER], TickMark)
    except msgspec.ValidationError:
        return None
    return mark if mark.belongs_to(fields.id) else None


def has_fixed_id(fields: RequestFields) -> bool:
    """Return whether a call is a run of an entry that gives all its runs one id."""
    mark = mark_of(fields)
    return mark is not None and bool(mark.task_id)


def due_time_of(fields: RequestFields) -> datetime | None:
    """Return when a run of a periodic task was due, or None for any other call."""
    mark = mark_of(fields)
    try:
        return None if mark is None else datetime.fromisoformat(mark.due_at)
    except ValueError:
        return None


class TickHeaders(Struct):
    """The headers that concern a run of a periodic task."""

    mark: TickMark | None = field(default=None, name=TICK_HEADER)
    retries: int | None = 0
    round: int = field(default=0, name=ROUND_HEADER)
    """How often the task has started its retries anew because an operator has retried it."""


_decode_headers = msgspec.json.Decoder(TickHeaders).decode


def read_tick_headers(headers: bytes) -> TickHeaders:
    """Decode the headers of a message. Unreadable ones have no mark; the run reports them."""
    try:
        return _decode_headers(headers)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return TickHeaders()
