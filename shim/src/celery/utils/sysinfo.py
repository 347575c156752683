"""The load, processors and disk space of this machine."""

from __future__ import annotations

import math
import os

AUTO_CONCURRENCY = "auto"


def load_average() -> tuple[float, ...]:
    """Return the load over 1, 5 and 15 minutes, to two decimal places."""
    return tuple(round(load, 2) for load in os.getloadavg()) if hasattr(os, "getloadavg") else (0.0, 0.0, 0.0)


def available_cpu_count() -> int:
    """Return the number of processors that this process may run on."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def is_auto_concurrency(value: object) -> bool:
    """Return whether a value is the word ``auto``."""
    return isinstance(value, str) and value.strip().lower() == AUTO_CONCURRENCY


class df:  # noqa: N801 - Celery's name
    """The file system of a path. `total_blocks` and `available` are in KiB, and `capacity` is the percentage in use."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.stat = stat = os.statvfs(path)
        self.total_blocks = stat.f_blocks * stat.f_frsize / 1024
        self.available = stat.f_bavail * stat.f_frsize / 1024
        used = stat.f_blocks - stat.f_bfree
        self.capacity = math.ceil(100 * used / (used + stat.f_bavail or 1))
