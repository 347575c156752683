"""The rules and constants with which result stores count the tasks of a chord.

Whenever a header task of a chord ends, the worker adds its result to the backend's `ChordStore`. The store compares the
number of results with the size of the chord. The task that adds the last result completes the chord: its worker gets
all results and sends the body, or fails the body if a header task has failed. The chord modules of the SQLite, SQL and
Redis adapters do this counting, and take their common decisions from here. `celeriac.adapters.base.kv_chords` uses only
the order and the lifetime of results.

A header task that has failed can be retried later, for `HeaderResult.keep_s` seconds. Its chord must then be able to
complete a second time, so the store keeps the chord and its results. The store increases the size of such a resumable
chord by one, as if a task had been added that never ends. Celery's workers, which know nothing of this, therefore go on
counting in the chord, and none of them completes it. Retrying a task withdraws its failure from the count. When the
last failure has been withdrawn, the chord reopens: it has its true size again, and waits for the retried tasks.

The storage of resumable chords has to be bounded, without adding up all their sizes at each failure. The SQLite and SQL
stores therefore keep a log with one entry for each time that a chord becomes resumable. The entry has an *offset*,
which is the running total of the bytes of all entries so far. Once the total is `FailureLimits.bytes_max` past an
entry, the new entry *displaces* it: its chord is deleted, unless that has reopened since the entry was written. Redis
enforces the same limits in ``chord_room.lua``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import Enum, auto

from celeriac._core.model.stores.failures import FailureLimits
from celeriac._core.model.workflows.chords import ChordFailures, HeaderResult

COMPLETED_CHORD_TTL_S = 6 * 3600.0
"""How long a store remembers which task completed a chord: longer than any lease and most outages, after which a header
task may run again.
"""
REOPENED_CHORD_TTL_S = 30 * 24 * 3600.0
"""How long a chord waits for its retried tasks once it has reopened: as long as a new chord."""
RESUMABLE_LOG_ID = "\nresumable"
"""The id of the log of resumable chords, which is stored in the table of chords as if it were a chord."""
DROPS_MAX = 100
"""The most older chords that one new entry deletes, so that no transaction becomes long after a limit is lowered."""
_KEEP_S_MAX = 10**9


class ChordOutcome(Enum):
    """What a store does after it has counted the result of a header task. `chord_outcome` decides it."""

    WAIT = auto()
    """Results are missing, or the size is not known yet."""
    COMPLETE = auto()
    """This task completes the chord."""
    RESUMABLE = auto()
    """This task completes the chord, which becomes resumable because it has a failure that can be retried."""
    REPEAT_RESUMABLE = auto()
    """An earlier run of this task has completed the chord and made it resumable. The store answers as it did then."""


def is_full(size: int | None, counted: int) -> bool:
    """Return whether a chord lacks no result. `size` includes added tasks and 1 if it is resumable, and is None until it is registered."""
    return size is not None and counted >= size


def chord_outcome(size: int | None, counted: int, *, keep_s: float, has_become_resumable: bool) -> ChordOutcome:
    """Decide what a header result means for a chord that no task has completed, or that is resumable.

    Args:
        size: As for `is_full`.
        counted: The number of results, with this one.
        keep_s: The longest `keep_s` of the chord's failures, or 0. It matters only if the chord `is_full`.
        has_become_resumable: Whether this task was counted before, and the chord is resumable in its name.
    """
    if is_full(size, counted):
        return ChordOutcome.RESUMABLE if keep_s else ChordOutcome.COMPLETE
    if has_become_resumable:
        return ChordOutcome.REPEAT_RESUMABLE
    return ChordOutcome.WAIT


def reopens(failures: ChordFailures) -> bool:
    """Return whether withdrawing `failures.failed_ids` reopens the chord, so that it can complete again."""
    return failures.has_failed and len(failures.failed_ids) == failures.total


def keep_s_of(part: HeaderResult) -> int:
    """Return `HeaderResult.keep_s` as a 32-bit number. It is 0 only for a failure that cannot be retried."""
    return math.ceil(min(part.keep_s, _KEEP_S_MAX))


def stored_result(group_id: str, task_id: str, index: int | None, entry: bytes, keep_s: float | None) -> HeaderResult:
    """Return a result that a store has counted. Only a failure has `keep_s`."""
    if keep_s is None:
        return HeaderResult(group_id, task_id, index, entry)
    return HeaderResult(group_id, task_id, index, entry, is_failure=True, keep_s=keep_s)


def resumable_ttl_s(keep_s: float) -> float:
    """Return the lifetime of a failed chord. The task that completed it may have to run again to fail the body."""
    return max(keep_s, COMPLETED_CHORD_TTL_S)


def next_offsets(part: HeaderResult, entries: Iterable[bytes], last_offset: int) -> tuple[int, int]:
    """Return the offset of a new entry in the log, and the offset up to which older entries are displaced."""
    limits = part.limits or FailureLimits()
    # A chord counts as at least `bytes_max / count_max` bytes, rounded up. At most `count_max` chords then fit into
    # `bytes_max`, so the limit on bytes also enforces the one on the count.
    offset = last_offset + max(sum(map(len, entries)), -(-limits.bytes_max // limits.count_max))
    return offset, max(0, offset - limits.bytes_max)


def results_ttl_s(expires_s: float | None) -> float:
    """Return how long a completed chord keeps its header results, given the `HeaderResult.expires_s` of the last one."""
    return COMPLETED_CHORD_TTL_S if expires_s is None else min(expires_s, COMPLETED_CHORD_TTL_S)


def header_sort_key(index: int | None, task_id: str) -> tuple[bool, int, str]:
    """Return a sort key for header order. Results without an index come last, ordered by task id."""
    return index is None, index or 0, task_id
