"""The wording of counts and lists in messages. That of durations is in `durations.py`."""

from __future__ import annotations

from collections.abc import Iterable


def counted(count: float, noun: str, plural: str = "") -> str:
    """Return a count with its noun, such as ``1 message`` or ``1,024 messages``."""
    return f"{count:,} {noun if count == 1 else plural or f'{noun}s'}"


def listed(names: Iterable[str], shown_max: int = 10, *, total: int | None = None) -> str:
    """Return a text such as ``a, b and 3 more``. If `names` has only some examples, `total` is the number of all."""
    known = list(names)
    shown = known[:shown_max]
    more = (len(known) if total is None else total) - len(shown)
    return ", ".join(shown) + (f" and {more:,} more" if more > 0 else "")
