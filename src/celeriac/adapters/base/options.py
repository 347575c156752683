"""Validation of URL and transport options: durations and misspelled names.

An unknown option that is not a likely misspelling usually belongs to another library and is ignored.
"""

from __future__ import annotations

import difflib
import math
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from celeriac.adapters.base.errors import StoreMisconfigured


def reject_misspelled_options(options: Iterable[object], known: Collection[str], transport: str) -> None:
    """Raise StoreMisconfigured for an unknown option whose name is close to a known one."""
    for name in options:
        if name in known:
            continue
        close = difflib.get_close_matches(str(name), known, n=1, cutoff=0.85)
        if close:
            raise StoreMisconfigured(f"{name} is not an option of the {transport} transport; did you mean {close[0]}?")


def parse_seconds_option(options: Mapping[str, Any], names: tuple[str, ...], default: float) -> float:
    """Return the first positive value among the options `names`, in seconds, or else `default`.

    None and 0 count as unset, because every wait must have a limit.

    Raises:
        StoreMisconfigured: A value is not a finite number.
    """
    for name in names:
        value = options.get(name)
        if value is None or value == "":
            continue
        try:
            seconds = float(value)
        except (TypeError, ValueError) as exc:
            raise StoreMisconfigured(f"{name}={value!r} is not a number of seconds") from exc
        if not math.isfinite(seconds):
            raise StoreMisconfigured(f"{name}={value!r} is not finite; use a number of seconds")
        if seconds > 0:
            return seconds
    return default
