"""The stamp on a call of a task with `unique_for` or `debounce`, and what a worker decides about the call (ADR 91)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

import msgspec
from msgspec import Struct

from celeriac._core.model.message import Record

STAMP_PROPERTY = "celeriac_call"
"""The property with the `SendStamp` as JSON. Unlike a header it is not signed, so a worker can complete it."""

WAITING_PROPERTY = "celeriac_waiting"
"""Marks a message that takes no turn under its task's limits. Before it may run, it is queued again without the mark."""
WAITING_BYTES = f'"{WAITING_PROPERTY}":'.encode("ascii")


class SendStamp(Struct, frozen=True, omit_defaults=True):
    """When and how a call was sent. Times are POSIX seconds."""

    token: str
    """Tells a second call with the same task id from a redelivery."""
    sent_at: float
    is_debounced_by_sender: bool = False
    """Whether its sender has delayed it and cancelled the call before. Nothing depends on such a call."""
    is_transactional: bool = False
    """Whether it was sent in a transaction, which may have committed at any time before its arrival."""
    arrived_at: float | None = None
    """When a worker first saw it."""

    def encode(self) -> str:
        """Return the value of `STAMP_PROPERTY`."""
        return msgspec.json.encode(self).decode()


def read_stamp(properties: Mapping[str, Any]) -> SendStamp | None:
    """Return the stamp of a message, or None if it has no valid one, as when its sender does not know the task."""
    try:
        return msgspec.json.decode(str(properties.get(STAMP_PROPERTY, "")), type=SendStamp)
    except (msgspec.DecodeError, UnicodeError):
        return None


class Postponed(NamedTuple):
    """The call goes back to its queue, and is decided later."""

    delay_s: float
    new_stamp: SendStamp | None = None
    """The stamp that its message needs from now on."""


class SharedOutcome(NamedTuple):
    """The call ends as an equal call has ended."""

    owner_id: str
    value: Any = None
    error: BaseException | None = None
    is_revoked: bool = False
    cleared_links: tuple[str, ...] = ()
    """The attributes of its request that the run has emptied, as with ``self.request.chain = None``."""


class Superseded:
    """The call is revoked in favor of a later one."""


Decision = Postponed | SharedOutcome | Superseded | None
"""None lets the call run."""


class CallGate(Protocol):
    """One delivery of a call that may share a run with equal calls. The call that runs is their *owner*.

    Only `decide` raises an error of the state store. After any other failure, an equal call runs once more.
    """

    def decide(self, *, is_redelivered: bool) -> Decision:
        """Return what becomes of the call, and make it an owner if it runs now. Raises BackendUnavailable."""
        ...

    def start(self) -> None:
        """Show that the call is running, until `stop`."""
        ...

    def stop(self) -> None:
        """Stop renewing what `start` has stored. It makes no request."""
        ...

    def record_queued(self, queue: str, due_at: float) -> None:
        """Record that another delivery will continue the run, as for a retry."""
        ...

    def record_replaced(self) -> None:
        """Record that another task will store the outcome under the call's id."""
        ...

    def record_end(self, outcome: Record | None, cleared_links: tuple[str, ...]) -> None:
        """Share the outcome, or free the key if the call never started. None is a success whose value cannot be stored."""
        ...

    def withdraw(self) -> None:
        """Leave the work to an equal call."""
        ...
