"""The facilities that only Linux has, each with a fallback for other POSIX systems."""

from __future__ import annotations

import os
from pathlib import Path


def _read_proc(name: str) -> str | None:
    """Return the text of a file below /proc, or None if it is unavailable."""
    try:
        return Path("/proc", name).read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return None


def is_running(pid: int) -> bool:
    """Return whether a process exists. Without /proc, one that has ended counts until its parent has reaped it."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # it belongs to another user
    stat = _read_proc(f"{pid}/stat")
    return not stat or stat.rpartition(")")[2].split()[0] not in "ZX"
