"""Definitions shared by all chord stores.

A chord that has failed is *held*: its size is increased by one, as if a task had been added that never ends. Celery's
workers therefore go on counting in it, and none completes it. The hold ends with its last failure.

To bound the failed chords without adding up their sizes, a store can log each hold with its *offset*: the bytes of all
holds so far. Those that are `bytes_max` behind the newest are deleted, if their chords still have that hold.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import Enum, auto

from celeriac._core.model.chords import ChordFailures, HeaderResult
from celeriac._core.model.failures import FailureLimits

COMPLETED_CHORD_TTL_S = 6 * 3600.0
"""How long a store remembers which task completed a chord: longer than any lease and most outages, after which a header
task may run again.
"""
REOPENED_CHORD_TTL_S = 30 * 24 * 3600.0
"""How long a chord waits for its retried tasks once its hold has ended: as long as a new chord."""
HOLD_LOG_ID = "\nholds"
"""The id of a row in the table of chords whose parts are the log of holds."""
DROPS_MAX = 100
"""The most chords that one hold displaces, so that lowering a limit blocks nobody."""
_KEEP_S_MAX = 10**9


class ChordOutcome(Enum):
    """What a store does after it has counted a header result."""

    WAIT = auto()
    """Results are missing, or the size is not known yet."""
    COMPLETE = auto()
    """This task completes the chord."""
    HOLD = auto()
    """This task completes the chord, which is held because it has a failure that can be retried."""
    REPEAT_HOLD = auto()
    """This task has begun the hold in an earlier run, and gets the same answer again."""


def is_full(size: int | None, counted: int) -> bool:
    """Return whether a chord lacks no result. `size` includes added tasks and a hold, and is None until it is registered."""
    return size is not None and counted >= size


def chord_outcome(size: int | None, counted: int, *, keep_s: float, has_begun_hold: bool) -> ChordOutcome:
    """Decide what a header result means for a chord that no task has completed, or that is held.

    Args:
        size: As for `is_full`.
        counted: The number of results, with this one.
        keep_s: The longest `keep_s` of the chord's failures, or 0. It matters only if the chord `is_full`.
        has_begun_hold: Whether this task was counted before, and the chord is held in its name.
    """
    if is_full(size, counted):
        return ChordOutcome.HOLD if keep_s else ChordOutcome.COMPLETE
    if has_begun_hold:
        return ChordOutcome.REPEAT_HOLD
    return ChordOutcome.WAIT


def reopens(failures: ChordFailures) -> bool:
    """Return whether withdrawing `failures.failed_ids` ends a hold, so that the chord can complete again."""
    return failures.has_failed and len(failures.failed_ids) == failures.total


def keep_s_of(part: HeaderResult) -> int:
    """Return `HeaderResult.keep_s` as a 32-bit number. It is 0 only for a failure that cannot be retried."""
    return math.ceil(min(part.keep_s, _KEEP_S_MAX))


def stored_result(group_id: str, task_id: str, index: int | None, entry: bytes, keep_s: float | None) -> HeaderResult:
    """Return a result that a store has counted. Only a failure has `keep_s`."""
    if keep_s is None:
        return HeaderResult(group_id, task_id, index, entry)
    return HeaderResult(group_id, task_id, index, entry, is_failure=True, keep_s=keep_s)


def held_ttl_s(keep_s: float) -> float:
    """Return the lifetime of a failed chord. The task that completed it may have to run again to fail the body."""
    return max(keep_s, COMPLETED_CHORD_TTL_S)


def next_offsets(part: HeaderResult, entries: Iterable[bytes], last_offset: int) -> tuple[int, int]:
    """Return the offset of a new hold, and the highest offset that it displaces."""
    limits = part.limits or FailureLimits()
    # With this minimum size, the limit on bytes also enforces the one on the count.
    offset = last_offset + max(sum(map(len, entries)), -(-limits.bytes_max // limits.count_max))
    return offset, max(0, offset - limits.bytes_max)


def results_ttl_s(expires_s: float | None) -> float:
    """Return how long a completed chord keeps its header results, given the `HeaderResult.expires_s` of the last one."""
    return COMPLETED_CHORD_TTL_S if expires_s is None else min(expires_s, COMPLETED_CHORD_TTL_S)


def header_sort_key(index: int | None, task_id: str) -> tuple[bool, int, str]:
    """Return a sort key for header order. Results without an index come last, ordered by task id."""
    return index is None, index or 0, task_id
