"""Facts about this machine."""

from __future__ import annotations

import os
import sys
import time
from functools import partial

from celeriac._core.system.posix.proc import IS_MACOS, read_proc
from celeriac._core.system.readings import Mount, mounts

_CLOCK_UPTIME_RAW = 8
"""The clock of macOS that stops while the machine sleeps, as Linux's monotonic clock does."""
_UPTIME_CLOCK = _CLOCK_UPTIME_RAW if sys.platform == "darwin" else time.CLOCK_MONOTONIC
_SYSCTL_BYTES_MAX = 128


def _read_sysctl(name: bytes) -> str | None:
    """Return a text variable of the kernel of macOS, or None."""
    if not IS_MACOS:
        return None
    import ctypes

    text = ctypes.create_string_buffer(_SYSCTL_BYTES_MAX)
    size = ctypes.c_size_t(_SYSCTL_BYTES_MAX)
    read = getattr(ctypes.CDLL(None), "sysctlbyname", None)
    if read is None or read(name, text, ctypes.byref(size), None, ctypes.c_size_t(0)) != 0:
        return None
    return text.value.decode()


SYSTEM_NAME = os.uname().sysname
BOOT_ID = (read_proc("sys/kernel/random/boot_id") or _read_sysctl(b"kern.bootsessionuuid") or "unknown").strip()
now = partial(time.clock_gettime, time.CLOCK_REALTIME if BOOT_ID == "unknown" else _UPTIME_CLOCK)

# On these file systems, locks and shared memory are not coherent between machines. SQLite's WAL needs both.
_NETWORK = frozenset(
    {
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "coda",
        "fuse.ceph",
        "fuse.gcsfuse",
        "fuse.glusterfs",
        "fuse.rclone",
        "fuse.s3fs",
        "fuse.sshfs",
        "glusterfs",
        "gpfs",
        "lustre",
        "ncpfs",
        "nfs",
        "nfs4",
        "orangefs",
        "smb3",
        "smbfs",
        "vboxsf",
    }
)


def network_file_system(path: str) -> str | None:
    """Return the type of the network file system that contains a resolved path, or None if it is not known to be one."""
    kind = file_system_of(path, mounts())
    return kind if kind in _NETWORK else None


def file_system_of(path: str, table: list[Mount]) -> str:
    """Return the type of the file system that contains `path`, or an empty string if `table` has none."""
    innermost = Mount(directory="", kind="")
    for mount in table:
        is_inside = f"{path}/".startswith(mount.directory.rstrip("/") + "/")
        # Of several mounts at the same directory, the last one is visible.
        if is_inside and len(mount.directory) >= len(innermost.directory):
            innermost = mount
    return innermost.kind


load_average = os.getloadavg
