"""The due times of an interval. All times are POSIX seconds."""

from __future__ import annotations

from datetime import datetime, timedelta, tzinfo

_MICROSECOND = timedelta(microseconds=1)


def next_multiple(start: float, every: timedelta, after: float) -> float:
    """Return the first time later than `after` that is a whole number of intervals after `start`."""
    # Whole microseconds, so that every scheduler computes exactly the same times.
    start_us = round(start * 1e6)
    every_us = max(every // _MICROSECOND, 0)
    passed = max(round(after * 1e6) - start_us, 0) // every_us if every_us else 0
    return (start_us + (passed + 1) * every_us) / 1e6


def next_rounded(start: float, every: timedelta, zone: tzinfo) -> float:
    """Return ``start + every``, rounded down to the local day, hour or minute: the largest that `every` contains."""
    if every >= timedelta(days=1):
        # Calendar days, because 24 hours after midnight can be the same day when the clocks go back.
        local = datetime.fromtimestamp(start, zone) + every
        return local.replace(hour=0, minute=0, second=0, microsecond=0, fold=0).timestamp()
    end = next_multiple(start, every, start)
    if every < timedelta(minutes=1):
        return end
    local = datetime.fromtimestamp(end, zone)
    return float(int(end) - local.second - (60 * local.minute if every >= timedelta(hours=1) else 0))
