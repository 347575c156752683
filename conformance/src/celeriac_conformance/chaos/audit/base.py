"""The audit log protocol: a store's own record of what happened to selected tasks, used by chaos tests."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple, Protocol


class ClaimEntry(NamedTuple):
    """The start of a claim, or its end if `node` is None, at the wall-clock time `at`."""

    id: str
    node: int | None
    at: float


class RecordEntry(NamedTuple):
    """A committed result write, whether it took effect or the store kept an older record."""

    id: str
    state: str
    payload: bytes
    at: float


class AuditLog(Protocol):
    """A log of every claim and every committed result write of the tasks of a chaos test.

    It includes writes that the store ignored because an earlier result takes precedence. The store itself writes the
    log, so it covers all processes.
    """

    reply_to: str
    """The `reply_to` that audited tasks must be sent with for the log to receive their results; empty if not needed.

    A result received this way also goes to the client, and is not written atomically with the task's acknowledgement.
    """

    def open(self) -> None:
        """Start logging. Raises one of `STORE_ERRORS`."""
        ...

    def erase(self, queue: str) -> None:
        """Remove the audited tasks in any state, their results and their queue."""
        ...

    def close(self) -> None:
        """Close the log. Idempotent."""
        ...

    def completed(self) -> int:
        """Return the number of logged result writes. Cheap."""
        ...

    def waiting(self) -> int:
        """Return the number of audited messages still in the store, excluding dead letters."""
        ...

    def claims(self) -> Sequence[ClaimEntry]:
        """Return all claim entries in commit order."""
        ...

    def records(self) -> Sequence[RecordEntry]:
        """Return all logged result writes in commit order."""
        ...

    def damage(self) -> str:
        """Return a description of any corruption in the store, or an empty string."""
        ...


def check_mark(mark: str, chars_max: int) -> None:
    """Raise ValueError unless a prefix of audited task ids is safe in SQL text and in patterns."""
    if not re.fullmatch(f"[a-z0-9-]{{4,{chars_max}}}", mark):
        raise ValueError(f"mark={mark!r} must be 4 to {chars_max} of a-z, 0-9 and -")
