"""The /proc file system of Linux, for what psutil cannot read, or not fast enough."""

from __future__ import annotations

import os
from contextlib import suppress

IS_LINUX = os.uname().sysname == "Linux"
IS_MACOS = os.uname().sysname == "Darwin"


def read_proc(name: str) -> str | None:
    """Return the text of a file below /proc, or None if it is unavailable."""
    if IS_LINUX:
        with suppress(OSError), open(f"/proc/{name}", encoding="utf-8", errors="surrogateescape") as file:  # noqa: PTH123 - pathlib is slow to import
            return file.read()
    return None
