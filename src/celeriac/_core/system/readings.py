"""Readings of processes and mounts, which psutil takes on every system.

psutil is imported at the first reading. Only CPython installs it, so each function also has an answer without it.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple


class Mount(NamedTuple):
    """A mounted file system: its directory, and its type, such as ``ext4``."""

    directory: str
    kind: str


@cache
def load_psutil() -> Any:
    """Return the psutil module, or None if it cannot be imported."""
    try:
        import psutil
    except ImportError:
        return None
    return psutil


def resident_bytes_of(pid: int) -> int | None:
    """Return the resident set size of a process in bytes, or None if it has exited or psutil is missing."""
    if psutil := load_psutil():
        with suppress(psutil.Error, OSError):  # it has exited, or the system hides it
            return int(psutil.Process(pid).memory_info().rss)
    return None


def thread_count() -> int:
    """Return the number of threads in this process. Without psutil, only those that Python knows are counted."""
    if psutil := load_psutil():
        with suppress(psutil.Error, OSError):  # /proc is not mounted
            return int(psutil.Process().num_threads())
    return threading.active_count()


def is_zombie(pid: int) -> bool:
    """Return whether a process is known to have ended without being reaped. Without psutil, none is."""
    psutil = load_psutil()
    if psutil is None:
        return False

    try:
        process = psutil.Process(pid)
        # Linux reports the state of the first thread, which is a zombie for a moment while another thread calls exec.
        if process.status() != psutil.STATUS_ZOMBIE or process.num_threads() != 1:
            return False
        return bool(process.status() == psutil.STATUS_ZOMBIE)  # that exec may have ended between the two readings
    except psutil.ZombieProcess:
        return True
    except (psutil.Error, OSError):  # it was reaped, or the system hides it
        return False


def started_at(pid: int) -> float | None:
    """Return the POSIX time at which a process started, or None if it has exited or psutil is missing."""
    if psutil := load_psutil():
        with suppress(psutil.Error, OSError):  # it has exited, or the system hides it
            return float(psutil.Process(pid).create_time())
    return None


def mounts() -> list[Mount]:
    """Return the file systems in the order in which they were mounted. Without psutil, the list is empty."""
    if psutil := load_psutil():
        with suppress(OSError):  # /proc is not mounted
            return [Mount(partition.mountpoint, partition.fstype) for partition in psutil.disk_partitions(all=True)]
    return []
