"""Schedules as text, for the command line and the console."""

from __future__ import annotations

from typing import Any

from celeriac._core.rules.durations import UNITS_S
from celeriac.schedules import clocked, crontab, schedule, solar


def describe_schedule(of: Any) -> str:
    """Return a schedule as short text."""
    if type(of) is schedule:
        unit = next((unit for unit in "dhm" if of.seconds % UNITS_S[unit] == 0), "s")
        return f"every {of.seconds / UNITS_S[unit]:g}{unit}"
    if type(of) is crontab:
        return f"{of.to_string()} ({of.tz})"
    if type(of) is solar:
        return f"{of.event} at {of.lat},{of.lon}"
    return f"once at {of.clocked_time.isoformat()}" if type(of) is clocked else repr(of)
