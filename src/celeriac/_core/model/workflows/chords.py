"""The values that a chord store keeps: chord headers and their results."""

from __future__ import annotations

from enum import Enum

from msgspec import Struct

from celeriac._core.model.stores.failures import FailureLimits

KEEP_S_DEFAULT = 30 * 24 * 3600.0
"""How long a failure that does not say so is taken to be kept: as long as a dead letter by default."""
SIZE_UNKNOWN = 2**31 - 1
"""The size of a chord whose header is still being sent. The chord is registered again before its last task is sent."""
SEALED = "(sealed)"
"""Stored in place of the id of the task that has completed a chord, after `ChordStore.seal`."""
UNLOCK_TASK = "celery.chord_unlock"


class SharedForm(Enum):
    """A form of a chord that the workers of both Celery and Celeriac complete."""

    POLLING = "polling"
    """The chord is not registered. `UNLOCK_TASK` polls the stored results, and sends the body."""
    COUNTER = "counter"
    """The chord is registered with `ChordHeader.is_shared`."""


class ChordHeader(Struct, frozen=True):
    """The description of a chord header, stored before its tasks are sent."""

    group_id: str
    size: int
    """The number of header tasks."""
    saved: bytes = b""
    """The encoded result structure of the header if it contains nested groups, else empty."""
    expires_s: float | None = None
    """The chord's lifetime in seconds from now, or None for no expiry."""
    is_shared: bool = False
    """Whether it is to be counted in Celery's counter. `saved` is then never empty."""


class StartedChord(Struct, frozen=True, gc=False, array_like=True):
    """What a reader needs to show the progress of a registered chord, also after the store has dropped its count."""

    group_id: str
    size: int
    shown_until_at: float | None = None
    """The POSIX time until which the chord is shown as complete once it has no count. None means no limit."""


class HeaderResult(Struct, frozen=True, gc=False, array_like=True):
    """The result of one finished header task."""

    group_id: str
    task_id: str
    index: int | None
    """The task's position in the header."""
    entry: bytes
    """``[1, id, state, result]``, encoded with the result serializer."""
    expires_s: float | None = None
    """Extends the chord's lifetime to this many seconds from now. None or a shorter time leaves it unchanged.

    If this task completes the chord, the header results are kept for at most this long.
    """
    is_failure: bool = False
    """Whether the task has not succeeded. Only a resumable `ChordStore` reads this and the following fields."""
    keep_s: float = KEEP_S_DEFAULT
    """For how many seconds the failure can be retried, which may be 0."""
    limits: FailureLimits | None = None
    """The most failed chords and their bytes, which apply if this task fails the chord. None for the defaults."""


class CompletedHeader(Struct, frozen=True):
    """All results of a chord header."""

    entries: tuple[bytes, ...]
    """The `HeaderResult.entry` of each task, in header order. Empty if the store no longer has all of them."""
    saved: bytes = b""
    """The `ChordHeader.saved` of the chord."""
    keep_s: float = 0.0
    """The longest `HeaderResult.keep_s` of its failures."""
    dropped: int = 0
    """The number of older failed chords that were deleted to make room for this one."""


class ChordFailures(Struct, frozen=True):
    """The failures that a chord has counted, and what it knows of some given tasks."""

    total: int
    """The number of header tasks that are counted as failures."""
    has_failed: bool
    """Whether the chord has completed with failures, so that its body has failed."""
    failed_ids: frozenset[str] = frozenset()
    """The given tasks that are counted as failures."""
    final_ids: frozenset[str] = frozenset()
    """The given tasks that are counted without `HeaderResult.is_failure`. Their results cannot change."""
