"""Definitions shared by all chord stores.

A chord that has failed is *held*: its size is increased by one, as if a task had been added that never ends. Older
workers and Celery's therefore go on counting in it, and none completes it. The hold ends with its last failure.
"""

from __future__ import annotations

COMPLETED_CHORD_TTL_S = 6 * 3600.0
"""How long a store remembers which task completed a chord: longer than any lease and most outages, after which a header
task may run again.
"""
FAILED_CHORD_TTL_S = 30 * 24 * 3600.0
"""How long a chord that has failed keeps its results: as long as a dead letter, whose retry needs them."""


def results_ttl_s(expires_s: float | None) -> float:
    """Return how long a completed chord keeps its header results, given the `HeaderResult.expires_s` of the last one."""
    return COMPLETED_CHORD_TTL_S if expires_s is None else min(expires_s, COMPLETED_CHORD_TTL_S)


def header_sort_key(index: int | None, task_id: str) -> tuple[bool, int, str]:
    """Return a sort key for header order. Results without an index come last, ordered by task id."""
    return index is None, index or 0, task_id
