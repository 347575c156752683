"""Resolution and validation of a SQLite store's path."""

from __future__ import annotations

import os
import re
from pathlib import Path

from celeriac.model.urls import mask_url, parse_url
from celeriac.stores.faults import StoreMisconfigured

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


def database_path(url: str, base_dir: str = "") -> str:
    """Return the absolute path of a ``sqlite:///`` URL, from `base_dir` if it is relative. Raises StoreMisconfigured."""
    parsed = parse_url(url)
    if parsed.host:
        raise StoreMisconfigured(
            f"{mask_url(url)!r} names a host; a relative path takes three slashes (sqlite:///file.db), "
            "an absolute one four (sqlite:////var/lib/file.db)"
        )
    if not parsed.path or parsed.path == ":memory:":
        raise StoreMisconfigured(f"{mask_url(url)!r} names no file; for a store in memory use memory://")
    return os.path.realpath(Path(base_dir, parsed.path))


def check_location(path: str) -> None:
    """Raise StoreMisconfigured if the directory is missing or on a network file system, or if `path` is a directory."""
    folder = Path(path).parent
    if not folder.is_dir():
        raise StoreMisconfigured(f"the directory {str(folder)!r} of the database does not exist; create it")
    if Path(path).is_dir():
        raise StoreMisconfigured(f"{path!r} is a directory; the URL must name a file in it")
    try:
        mounts = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return  # no procfs, so the check is not possible
    kind = file_system_of(path, mounts)
    if kind in _NETWORK:
        raise StoreMisconfigured(
            f"{path!r} is on a network file system ({kind}), where SQLite loses data; "
            "move the database to a local disk, or use a broker with a server"
        )


def file_system_of(path: str, mountinfo: str) -> str:
    """Return the type of the file system that contains `path`, given the text of ``/proc/self/mountinfo``."""
    best, kind = -1, ""
    for line in mountinfo.splitlines():
        left, _, right = line.partition(" - ")
        fields = left.split()
        if len(fields) < 5 or not right:
            continue
        point = _ESCAPED.sub(lambda match: chr(int(match.group(1), 8)), fields[4])
        inside = path == point or path.startswith(point.rstrip("/") + "/")
        # Of several mounts at the same point, the last one is visible.
        if inside and len(point) >= best:
            best, kind = len(point), right.split()[0]
    return kind
