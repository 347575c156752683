"""Parsing of durations in URL and transport options."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from celeriac.stores.faults import StoreMisconfigured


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
