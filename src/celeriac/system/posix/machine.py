"""Facts about this machine, from /proc."""

from __future__ import annotations

import os
import re
import time
from functools import partial

from celeriac.system.posix.proc import read_proc

SYSTEM_NAME = os.uname().sysname
BOOT_ID = (read_proc("sys/kernel/random/boot_id") or "unknown").strip()
now = partial(time.clock_gettime, time.CLOCK_REALTIME if BOOT_ID == "unknown" else time.CLOCK_MONOTONIC)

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
_ESCAPED = re.compile(r"\\([0-7]{3})")


def network_file_system(path: str) -> str | None:
    """Return the type of the network file system that contains a resolved path, or None if it is not known to be one."""
    kind = file_system_of(path, read_proc("self/mountinfo") or "")
    return kind if kind in _NETWORK else None


def file_system_of(path: str, mountinfo: str) -> str:
    """Return the type of the file system that contains `path`, given the text of ``/proc/self/mountinfo``."""
    best = -1
    kind = ""
    for line in mountinfo.splitlines():
        left, _, right = line.partition(" - ")
        fields = left.split()
        if len(fields) < 5 or not right:
            continue
        escaped_point = fields[4]
        point = _ESCAPED.sub(lambda match: chr(int(match.group(1), 8)), escaped_point)
        inside = path == point or path.startswith(point.rstrip("/") + "/")
        # Of several mounts at the same point, the last one is visible.
        if inside and len(point) >= best:
            best = len(point)
            kind = right.split()[0]
    return kind


load_average = os.getloadavg
