"""The stamp on a call of a task with `unique_for` or `debounce` (docs/design/features.md)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import Struct

STAMP_PROPERTY = "celeriac_call"
"""The property with the `SendStamp` as JSON. Unlike a header it is not signed, so a worker can complete it."""

WAITING_PROPERTY = "celeriac_waiting"
"""Marks a message that is only compared with others, and so needs no permit under its task's limits.

If it may run, the child returns a copy without the mark, which the node then admits like any other message.
"""
WAITING_BYTES = f'"{WAITING_PROPERTY}":'.encode("ascii")

Moment = tuple[float, str]
"""A POSIX time, and an id that was generated then. The id orders the events of one process that have the same time."""


class SendStamp(Struct, frozen=True, omit_defaults=True):
    """When and how a call was sent. Times are POSIX seconds."""

    token: str
    """Tells a second call with the same task id from a redelivery."""
    sent_at: float
    logical_at: float | None = None
    """Takes the place of `sent_at` in the order of equal calls. It follows all that the sender has found in the store."""
    is_step: bool = False
    """Whether it was sent as part of a workflow, which the message of a last step does not show otherwise."""
    is_transactional: bool = False
    """Whether it was sent in a transaction, which may have committed at any time before its arrival."""
    arrived_at: float | None = None
    """When it was first compared with equal calls."""
    is_delayed_by_sender: bool = False
    """Whether it was published with the delay until its burst is due, so that it is due when a worker receives it."""
    finished_run_id: str = ""
    """If it was sent by the hooks for a final state, the id of that run, whose end is not stored yet."""
    awaited_order: Moment | None = None
    """The `order` of the latest debounced call that was due, and for whose start this one has waited."""
    awaited_since: float = 0.0
    """When it began to wait for that call, which counts as lost if it has not started some minutes later."""

    @property
    def order(self) -> Moment:
        """A value that is greater for a later call."""
        return self.logical_at or self.sent_at, self.token

    def encode(self) -> str:
        """Return the value of `STAMP_PROPERTY`."""
        return msgspec.json.encode(self).decode()


def read_stamp(properties: Mapping[str, Any]) -> SendStamp | None:
    """Return the stamp of a message, or None if it has no valid one, as when its sender does not know the task."""
    try:
        return msgspec.json.decode(str(properties.get(STAMP_PROPERTY, "")), type=SendStamp)
    except (msgspec.DecodeError, UnicodeError):
        return None
