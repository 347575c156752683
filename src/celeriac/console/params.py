"""The parameters of the console's requests. Unknown and invalid ones are refused with an error that names them."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from celeriac.model.message import MessageState

Name = Annotated[str, Meta(min_length=1, max_length=1000, pattern=r"^[^\x00]*$")]
Time = Annotated[float, Meta(ge=0, le=1e12)]
"""POSIX seconds."""
Limit = Annotated[int, Meta(ge=1, le=1000)]


class NoParams(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A request without parameters, and the base of the others."""


class ActivityParams(NoParams, frozen=True):
    """The period that the charts show."""

    period: Literal["5m", "1h", "24h", "7d"] = "5m"


class QueueParams(NoParams, frozen=True):
    """One queue."""

    queue: Name


class MessagesParams(QueueParams, frozen=True):
    """The first messages of a queue that are in one state."""

    state: MessageState = "ready"
    limit: Limit = 50


class ScheduleParams(NoParams, frozen=True):
    """One periodic task."""

    name: Name


class DeadLetterParams(NoParams, frozen=True):
    """The newest dead letters that match."""

    queue: Name | None = None
    text: Name | None = None
    limit: Limit = 50


class DeadLetterSelection(NoParams, frozen=True):
    """The dead letters with these ids or, with `all`, every one that matches `queue` and `text`."""

    ids: tuple[Name, ...] = ()
    all: bool = False
    queue: Name | None = None
    text: Name | None = None


class RunsParams(NoParams, frozen=True):
    """A search of the task history."""

    name: Name | None = None
    state: Literal["SUCCESS", "FAILURE", "RETRY", "REVOKED", "IGNORED", "INTERRUPTED"] | None = None
    queue: Name | None = None
    since_at: Time | None = None
    before_at: Time | None = None
    text: Name | None = None
    limit: Limit = 50


class TaskParams(NoParams, frozen=True):
    """One task."""

    id: Name


class RevokeParams(TaskParams, frozen=True):
    """A task to revoke, and whether to terminate it if it is running."""

    terminate: bool = False
