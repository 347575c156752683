"""Matching of untrusted regular expressions, with a bound on backtracking.

Python's matcher backtracks, blocks all threads and cannot be interrupted, so even a short pattern can hang a process. A
pattern is matched only if its worst case is known to be small.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

try:  # the standard library's regex parser
    from re import _parser  # type: ignore[attr-defined,unused-ignore]
except ImportError:  # Python 3.10
    import sre_parse as _parser  # type: ignore[no-redef,unused-ignore]

PATHS_MAX = 500_000
"""Maximum number of backtracking paths. This many are tried quickly; typical name patterns have a few hundred."""
_REPEATS = ("MAX_REPEAT", "MIN_REPEAT", "POSSESSIVE_REPEAT")


def matches(pattern: str, text: str) -> bool:
    """Return whether the pattern matches the start of the text.

    Raises:
        ValueError: The pattern is invalid or could take too long on this text.
    """
    try:
        parsed: Any = _parser.parse(pattern)
        paths = _count_paths(parsed, len(text) + 1)
    except (re.error, RecursionError, OverflowError) as exc:
        raise ValueError(f"it is not a valid regular expression: {exc}") from exc
    if paths > PATHS_MAX:
        raise ValueError("it could take too long to match; use fewer repetitions, especially nested ones")
    return re.match(pattern, text) is not None


def _count_paths(items: Sequence[Any], length: int) -> float:
    """Return an upper bound on the backtracking paths of a parsed sequence, or infinity above the limit."""
    paths = 1.0
    for kind, given in items:
        paths *= _count_item_paths(kind.name, given, length)
        if paths > PATHS_MAX:
            return float("inf")
    return paths


def _count_item_paths(kind: str, given: Any, length: int) -> float:
    if kind in _REPEATS:
        fewest, most, inner = given
        each = _count_paths(inner, length)
        times = min(int(most), length)
        if each > 1 or not _has_width(inner):
            paths = 1.0
            for _ in range(times):
                paths = paths * each + 1
                if paths > PATHS_MAX:
                    return float("inf")
            return paths
        return max(1, times - min(int(fewest), times) + 1)
    if kind == "BRANCH":
        _, alternatives = given
        return sum(_count_paths(one, length) for one in alternatives)
    if kind == "SUBPATTERN":
        return _count_paths(given[-1], length)
    if kind in {"ASSERT", "ASSERT_NOT"}:
        _, asserted = given
        return _count_paths(asserted, length)
    if kind == "ATOMIC_GROUP":
        return _count_paths(given, length)
    if kind == "GROUPREF_EXISTS":
        _, if_matched, otherwise = given
        return _count_paths(if_matched, length) + (_count_paths(otherwise, length) if otherwise else 1)
    return 1


def _has_width(items: Any) -> bool:
    low, _ = items.getwidth()
    return int(low) > 0
