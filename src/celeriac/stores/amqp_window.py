"""How many deliveries a consumer may have out: decided here, in numbers alone.

The server pushes until so many are unacknowledged; only a new subscription changes the number, and it counts anew. So it
begins with what is wished for, and doubles while that is what holds the worker up.
"""

from __future__ import annotations

WINDOW_MAX = 65_535
"""The field has two bytes, and 0 in it means no bound."""
_UNTAKEN_MAX = 512


def first_window(wish: int, consumers: int) -> int:
    """Of one that subscribes: its share of the wish. What it had before does not fill it."""
    return _bounded(-(-max(1, wish) // max(1, consumers)))


def grown_window(window: int, out: int, held: int, wish: int, is_quick: bool) -> int | None:
    """That of the next subscription, where this one gave everything and more is wished; None if it holds nobody up.

    Where that happened at once, it doubles, up to all that the worker would like to have; what is still out of the
    old one comes on top, for a moment. Else it is the wish: more would come back unwanted.

    :param out: unsettled deliveries of this subscription
    :param held: those of all of this queue
    """
    if wish <= 0 or out < window:
        return None
    return _bounded(max(wish, min(held + wish, 2 * window)) if is_quick else wish)


def may_subscribe(untaken: int, to_do: int, is_quick: bool) -> bool:
    """Whether a node that finds nothing ready may open another window. What fills the last one will be ready in a moment, as a
    rule: it looks past that slowly, and not far, or it would take in the whole queue meanwhile.

    :param untaken: deliveries of this queue that are due, and wait for an answer or for their turn
    :param to_do: all that wait for the server, early ones too
    :param is_quick: the last window was opened a moment ago
    """
    return max(untaken, to_do) < _UNTAKEN_MAX and not (untaken and is_quick)


def _bounded(window: int) -> int:
    return max(1, min(window, WINDOW_MAX))
