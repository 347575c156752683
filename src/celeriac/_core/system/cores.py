"""The number of CPU cores that this process can use."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path, PurePosixPath


def allowed_cores() -> int:
    """Return the number of cores on which this process may be scheduled."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def usable_cores() -> int:
    """Return `allowed_cores`, or the CPU quota of this process's container or service, rounded up, if that is lower."""
    return math.ceil(min(allowed_cores(), cpu_quota(Path("/"))))


def cpu_quota(root: Path) -> float:
    """Return the lowest quota, in cores, of this process's control groups and their parents, or infinity if none has one.

    Args:
        root: The directory that holds ``proc`` and ``sys``.
    """
    try:
        memberships = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:  # not Linux
        return math.inf

    quota = math.inf
    for membership in memberships:
        # For example ``4:cpu,cpuacct:/docker/web`` in version 1, and ``0::/system.slice/web.service`` in version 2.
        _, controllers, path = membership.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue

        # Version 2 names no controllers. A container may have its own group mounted at the top, where the walk ends.
        files = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if controllers else ("cpu.max",)
        group = PurePosixPath(path.lstrip("/"))
        for level in (group, *group.parents):
            quota = min(quota, _read_quota(root / "sys/fs/cgroup" / controllers / level, files))
    return quota


def _read_quota(folder: Path, files: tuple[str, ...]) -> float:
    """Return the quota in cores. Together, the files hold text such as ``150000 100000``, which is 1.5 cores."""
    with suppress(OSError, ValueError):  # there is no such file, or its quota is "max"
        quota_us, period_us = (int(word) for name in files for word in (folder / name).read_text().split())
        if quota_us > 0:
            return quota_us / period_us
    return math.inf
