"""Pure functions that size a consumer's prefetch window.

The server pushes until the window is full of unacknowledged deliveries. Only a new consumer can change the size, and it
starts counting at zero. The window starts at the worker's demand and doubles while it limits throughput.
"""

from __future__ import annotations

WINDOW_MAX = 65_535
"""The largest prefetch count. The field has two bytes, and 0 means unlimited."""
_UNTAKEN_MAX = 512
_FIXED_PER_SLOT = 4
"""Celery's default prefetch."""


def first_window(demand: int, consumers: int) -> int:
    """Return a new consumer's window: its share of the demand. Earlier deliveries do not count against it."""
    return _bounded(-(-max(1, demand) // max(1, consumers)))


def fixed_window(slots: int, has_priorities: bool) -> int:
    """Return the window of a consumer that is never replaced, in a worker that runs `slots` tasks at once."""
    return _bounded(slots if has_priorities else slots * _FIXED_PER_SLOT)


def grown_window(window: int, unacked: int, held: int, demand: int, is_quick: bool) -> int | None:
    """Return the window for the next consumer, or None if the current one is not full or there is no demand.

    A window that filled quickly doubles, up to the worker's total capacity; the old consumer's deliveries briefly come
    on top. Otherwise it equals the demand, since more would only be requeued.

    Args:
        window: The current consumer's window.
        unacked: The current consumer's unsettled deliveries.
        held: The unsettled deliveries of all consumers of the queue.
        demand: How many more messages the worker wants.
        is_quick: Whether the window filled quickly.
    """
    if demand <= 0 or unacked < window:
        return None
    return _bounded(max(demand, min(held + demand, 2 * window)) if is_quick else demand)


def may_subscribe(untaken: int, pending_work: int, is_quick: bool) -> bool:
    """Return whether a node with no ready deliveries may open another window.

    The deliveries that fill the last window usually become ready soon. The node prefetches past them slowly and not
    far, or it would take in the whole queue meanwhile.

    Args:
        untaken: Due deliveries of this queue that wait for a check or for their turn to run.
        pending_work: All deliveries that wait for a server operation, including early ones.
        is_quick: Whether the last window was opened a moment ago.
    """
    return max(untaken, pending_work) < _UNTAKEN_MAX and not (untaken and is_quick)


def _bounded(window: int) -> int:
    return max(1, min(window, WINDOW_MAX))
