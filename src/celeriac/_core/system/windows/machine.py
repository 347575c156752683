"""Facts about this machine."""

from __future__ import annotations

import time

SYSTEM_NAME = "Windows"
BOOT_ID = "unknown"
now = time.time


def network_file_system(path: str) -> str | None:
    """Return "a share" for a UNC path, and None for a drive. Resolving a path on a mapped drive gives its UNC path."""
    return "a share" if path.upper().replace("\\\\?\\UNC", "\\").removeprefix("\\\\?\\").startswith("\\\\") else None


def load_average() -> tuple[float, float, float]:
    """Return zeros: the system keeps no load average."""
    return 0.0, 0.0, 0.0
