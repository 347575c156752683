"""Task limits: validation of their options, keys taken from arguments, and the arithmetic of cluster-wide limits."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any

from celeriac.core.durations import UNITS_S
from celeriac.model.introspection import signature_of
from celeriac.model.policy import KeyArgument

LIMIT_KEY_HEADER = "celeriac_limit_key"
"""The header in which a sender passes the key of `limit_by`, for workers that cannot decode the body."""
RESERVE_AHEAD_S = 1.0
"""How far ahead a worker may reserve starts under a global rate limit."""


def rate_interval_s(rate: object) -> float:
    """Return the seconds between two starts at a rate such as ``5``, ``"5"`` or ``"10/m"``; 0 means no limit.

    Raises:
        ValueError: `rate` is not a rate.
    """
    if rate is None or rate is False or rate == "":
        return 0.0
    count, slash, unit = str(rate).partition("/")
    try:
        starts = float(count)
        unit_s = UNITS_S[unit.strip()] if slash else 1.0
    except (ValueError, KeyError):
        starts = unit_s = -1.0
    if not 0 <= starts < inf or (starts and unit_s / starts == inf):
        raise ValueError(f"invalid rate {str(rate)[:80]!r}; use a number per second, or text such as 10/s, 10/m, 10/h")
    return unit_s / starts if starts else 0.0


def key_arguments(function: Callable[..., Any], names: object) -> tuple[KeyArgument, ...]:
    """Locate arguments in the calls of `function`. `names` is one parameter name, a sequence of them, or None.

    Raises:
        ValueError: `names` has another type, or the function has no such parameter.
    """
    if names is None:
        return ()
    wanted = (names,) if isinstance(names, str) else names
    if not isinstance(wanted, (list, tuple)) or not all(isinstance(name, str) for name in wanted):
        raise ValueError(f"{names!r} is not the name of a parameter or a tuple of such names")
    if not wanted:
        return ()
    parameters = signature_of(function).parameters.values()
    named = {one.name: one for one in parameters if one.kind not in {one.VAR_POSITIONAL, one.VAR_KEYWORD}}
    positional = [name for name, one in named.items() if one.kind is not one.KEYWORD_ONLY]
    found: list[KeyArgument] = []
    for name in wanted:
        one = named.get(name)
        if one is None and not any(other.kind is other.VAR_KEYWORD for other in parameters):
            raise ValueError(f"{name!r} is not a parameter of the task; it has {', '.join(named) or 'none'}")
        default = None if one is None or one.default is one.empty else one.default
        found.append(KeyArgument(name, positional.index(name) if name in positional else None, default))
    return tuple(found)


def reserve_starts(last_at: float | None, now: float, interval_s: float, count: int) -> tuple[list[float], float]:
    """Plan up to `count` starts under a global rate limit. All times are POSIX seconds.

    Args:
        last_at: The latest start that any worker has reserved, or None.
        now: The current time.
        interval_s: The minimum time between two starts.
        count: The number of starts wanted.

    Returns:
        The reserved start times, and the time from which it is worth asking again.
    """
    first_at = now if last_at is None else max(now, last_at + interval_s)
    starts = [at for index in range(count) if (at := first_at + index * interval_s) <= now + RESERVE_AHEAD_S]
    if len(starts) == count:
        return starts, now
    return starts, first_at + len(starts) * interval_s - RESERVE_AHEAD_S / 2
